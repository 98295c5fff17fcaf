"""Tests for ``tq history``."""

import json

import attrs

from tests.unit.cli.fake import FakeClient, run
from tq.cli.commands.history import draw_sparkline
from tq.client.models import History, Mark, RunTimes

HISTORY = History(
    10.0,
    1_700_000_000.0,
    (None, 3, 5),
    (None, 2, 5),
    (None, 1, 0),
    (None, 0, 0),
    (None, 1, 1),
    (Mark(1_700_000_015.0, "leader", {"node": "n2", "term": 4}),),
    oldest=(None, 0.25, 90.0),
)


def test_history_shows_totals_charts_and_events():
    result = run(FakeClient(history=HISTORY), "history")
    assert result.exit_code == 0
    lines = result.stdout.splitlines()
    assert lines[:3] == ["name\ttotal\tchart", "submitted\t8\t·▅█", "completed\t7\t·▄█"]
    assert "waiting\t1\t·██" in lines
    assert "oldest\t1m30s\t·▁█" in lines
    assert any("leader" in line and "n2" in line for line in lines)


def test_history_shows_run_times_by_type():
    times = RunTimes("mail", "send", 0.04, 90.0, (None,) * 11 + (0.04,))
    lines = run(FakeClient(history=attrs.evolve(HISTORY, run_times=(times,))), "history").stdout.splitlines()
    assert lines[-2:] == ["type\tqueue\tmedian\tslow\tlast_hour", "send\tmail\t40ms\t1m30s\t···········█"]


def test_json_includes_all_series():
    document = json.loads(run(FakeClient(history=HISTORY), "history", "-o", "json").stdout)
    assert (document["step"], document["submitted"], document["marks"][0]["facts"]["node"]) == (
        10.0,
        [None, 3, 5],
        "n2",
    )


def test_sparkline_merges_values_into_cells():
    assert draw_sparkline([1, 1, None, None, 0, 0, 8, 0], 4) == "▂· █"
    assert draw_sparkline([1, 9, 4, 2], 2, is_gauge=True) == "█▂"
    assert draw_sparkline([]) == ""


def test_chart_fits_the_terminal():
    activity = History(10.0, 1_700_000_000.0, (1,) * 360, (1,) * 360, (0,) * 360, (0,) * 360, (0,) * 360, ())
    for width in (40, 80):
        lines = run(FakeClient(history=activity), "history", terminal=True, size=(width, 24)).stdout.splitlines()
        assert "█" in lines[1]
        assert "…" not in lines[1]
        assert max(map(len, lines)) <= width
