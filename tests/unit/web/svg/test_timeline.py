"""The timeline of a group's members."""

from typing import Any

from tq.client.models import TaskInfo
from tq.web.svg import timeline
from tq.web.svg.timeline import Row, Span


def task(id: str, state: str, *parents: str, **times: Any) -> TaskInfo:
    more = {"created_at": 100.0, **times}
    return TaskInfo(id, id, "q", state, 4, depends_on=tuple((parent, "success") for parent in parents), **more)


def describe_spans(*members: TaskInfo, now: float = 200.0) -> dict[str, list[str]]:
    result = timeline.build_group_timeline(members, now)
    assert result is not None
    return {row.name: [str(span).replace("\xa0", " ") for span in row.spans] for row, _bars in result.rows}


def test_spans_show_dependencies_queueing_and_running() -> None:
    first = task("fetch", "completed", started_at=101.0, ended_at=110.0)
    second = task("resize", "running", "fetch", started_at=112.0)
    last = task("mail", "waiting", "fetch", "resize")
    assert describe_spans(last, second, first) == {
        "mail": ["waited 1 min for resize, fetch"],
        "fetch": ["queued for 1 s", "ran for 9 s"],
        "resize": ["waited 10 s for fetch", "queued for 2 s", "ran for 1 min"],
    }


def test_unstarted_task_has_only_a_queued_span() -> None:
    assert describe_spans(task("a", "cancelled", ended_at=107.0)) == {"a": ["queued for 7 s"]}
    assert describe_spans(task("a", "pending", started_at=101.0), now=105.0) == {"a": ["queued for 5 s"]}, (
        "it is tried again"
    )


def test_clock_skew_does_not_reverse_a_span() -> None:
    assert describe_spans(task("a", "running", started_at=101.0), now=90.0) == {"a": ["ran for 0 s"]}


def test_bars_stay_within_the_axis() -> None:
    rows = [Row(str(n), "completed", [Span("ran", n, n + n / 7)], "/") for n in range(timeline.ROWS_MAX + 9)]
    result = timeline.build_timeline(rows)
    assert result is not None
    assert (len(result.rows), result.total_rows) == (timeline.ROWS_MAX, len(rows))
    assert result.rows[-1][0] is rows[-1]
    assert result.rows[0][0] is rows[9], "the shortest are left out"
    bars = [bar for _row, bars in result.rows for bar in bars]
    assert all(bar.x >= 0 and bar.width >= timeline.BAR_WIDTH_MIN and bar.x + bar.width <= 1_000.001 for bar in bars)
    assert timeline.build_timeline([]) is None


def test_axis_has_ticks_at_round_intervals() -> None:
    result = timeline.build_timeline([Row("a", "completed", [Span("ran", 0, 100)], "/")])
    assert result is not None
    assert result.ticks == [(0, "0"), (300, "30\xa0s"), (600, "60\xa0s"), (900, "90\xa0s")]
