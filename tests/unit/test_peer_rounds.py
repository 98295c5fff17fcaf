"""Tests how the comparison with other systems alternates its measurements and computes ratios."""

from math import nan

from tests.tools.peers import rounds
from tests.tools.peers.tuning import format_tunings, tune


def test_alternate_reverses_every_second_round():
    order = []

    def measurement(name):
        def measure():
            order.append(name)
            return [len(order)]

        return measure

    results = rounds.alternate({"tq": measurement("tq"), "peer": measurement("peer")}, 3)
    assert order == ["tq", "peer", "peer", "tq", "tq", "peer"]
    assert results == {"tq": [[1], [4], [5]], "peer": [[2], [3], [6]]}


def test_ratio_compares_figures_from_the_same_round():
    # The ratio of the two medians would be 1.00.
    assert rounds.format_ratio([10, 20, 90], [20, 10, 30]) == "2.00 (0.50–3.00)"


def test_missing_feature_and_negative_difference_have_no_ratio():
    results = {"tq": [[6, 4, 2], [6, 4, 2]], "peer": [[2, nan, -1], [4, nan, 3]]}
    _heading, _rule, *rows = rounds.format_by_measurement(results, dict.fromkeys("abc", ".0f"))
    assert rows == ["| a | 6 | 3 | 2.25 (1.50–3.00) |", "| b | 4 | – | – |", "| c | 2 | 1 | – |"]


def test_tuning_reports_every_setting_and_marks_the_fastest():
    threads = tune("a", (1, 4, 16), {1: 10, 4: 30, 16: 20}.get, "threads")
    options = tune("b", ("-c 2", "-c 8"), {"-c 2": 1, "-c 8": 2}.get)
    assert (threads.fastest, options.fastest) == (4, "-c 8")
    *_heading, first, second = format_tunings({"a": threads, "b": options})
    assert (first, second) == ("| a | 1, **4**, 16 threads |", "| b | `-c 2`, **`-c 8`** |")
