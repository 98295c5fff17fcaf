"""Tests for ``tq queue-depth``."""

import json
from typing import Any

from tests.unit.cli.commands.sample_queues import QUEUES, lines, table
from tests.unit.cli.fake import FakeClient, run
from tq.cli.commands import queue_depth as d


def depth(width: int, **how: Any) -> list[str]:
    return lines(run(FakeClient(queues=QUEUES), "queue-depth", terminal=True, size=(width, 24), **how).stdout)


def test_wide_terminal_shows_bars() -> None:
    assert depth(100) == [
        "queue   pending  high  normal  low  running  oldest  scheduled  █ high ▓ normal ░ low",
        "mail          8     5       2    1        3    7m2s             ██▓░",
        "images       80            80                    3s          4  " + "▓" * 33,
        "idle",
    ]


def test_narrow_terminal_shows_only_numbers() -> None:
    assert depth(64) == [
        "queue   pending  high  normal  low  running  oldest  scheduled",
        "mail          8     5       2    1        3    7m2s",
        "images       80            80                    3s          4",
        "idle",
    ], "numbers take precedence over bars"


def test_hidden_columns_are_listed() -> None:
    result = run(FakeClient(queues=QUEUES), "queue-depth", terminal=True, size=(50, 24))
    assert lines(result.stdout)[0] == "queue   pending  high  normal  low  running"
    assert result.stderr.startswith("hidden columns: oldest, scheduled. ")


def test_bars_are_coloured_only_if_enabled() -> None:
    assert "\x1b[31m" in "".join(depth(100, colour=True))
    assert "\x1b" not in "".join(depth(100))


def test_piped_output_has_only_numbers() -> None:
    row = table(run(FakeClient(), "queue-depth").stdout)[0]
    assert (row["name"], row["high"], row["normal"], row["low"], row["pending_total"], row["running"]) == (
        "mail",
        "5",
        "2",
        "1",
        "8",
        "3",
    )
    assert json.loads(run(FakeClient(), "queue-depth", "-o", "json").stdout)[0]["pending"]["high"] == 5


def test_every_non_empty_range_is_visible() -> None:
    bar = dict(d.build_bar({"high": 1, "low": 10_000}, 10_001, 40))
    assert (len(bar["high"]), len(bar["low"])) == (1, 40)
    assert d.build_bar({}, 0, 40) == []
