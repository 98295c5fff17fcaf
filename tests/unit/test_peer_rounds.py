"""Tests how the comparison with other systems alternates its measurements and computes ratios."""

from tests.tools.peers import rounds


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
