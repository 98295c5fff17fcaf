"""``tq history``."""

from __future__ import annotations

import json

import attrs

from tests.unit.cli.fake import FakeClient, run
from tq.cli.commands.history import draw_sparkline
from tq.client.models import History, Mark, RunTimes

FOUND = History(
    10.0, 1_700_000_000.0, (None, 3, 5), (None, 2, 5), (None, 1, 0), (None, 0, 0), (None, 1, 1),
    (Mark(1_700_000_015.0, "leader", {"node": "n2", "term": 4}),), oldest=(None, 0.25, 90.0),
)  # fmt: skip


def test_it_shows_totals_a_chart_and_what_changed():
    result = run(FakeClient(history=FOUND), "history")
    assert result.exit_code == 0
    lines = result.stdout.splitlines()
    assert lines[:3] == ["name\ttotal\tchart", "submitted\t8\t·▅█", "completed\t7\t·▄█"]
    assert "waiting\t1\t·██" in lines
    assert "oldest\t1m30s\t·▁█" in lines
    assert any("leader" in line and "n2" in line for line in lines)


def test_it_shows_how_long_each_type_runs():
    times = RunTimes("mail", "send", 0.04, 90.0, (None,) * 11 + (0.04,))
    lines = run(FakeClient(history=attrs.evolve(FOUND, run_times=(times,))), "history").stdout.splitlines()
    assert lines[-2:] == ["type\tqueue\tmedian\tslow\tlast_hour", "send\tmail\t40ms\t1m30s\t···········█"]


def test_json_has_all_of_it():
    found = json.loads(run(FakeClient(history=FOUND), "history", "-o", "json").stdout)
    assert (found["step"], found["submitted"], found["marks"][0]["facts"]["node"]) == (10.0, [None, 3, 5], "n2")


def test_a_chart_joins_steps_into_cells():
    assert draw_sparkline([1, 1, None, None, 0, 0, 8, 0], 4) == "▂· █"
    assert draw_sparkline([1, 9, 4, 2], 2, is_gauge=True) == "█▂"
    assert draw_sparkline([]) == ""


def test_the_chart_fits_the_terminal():
    found = History(10.0, 1_700_000_000.0, (1,) * 360, (1,) * 360, (0,) * 360, (0,) * 360, (0,) * 360, ())
    for width in (40, 80):
        lines = run(FakeClient(history=found), "history", terminal=True, size=(width, 24)).stdout.splitlines()
        assert "█" in lines[1]
        assert "…" not in lines[1]
        assert max(map(len, lines)) <= width
