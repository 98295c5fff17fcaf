"""Lays out a timeline with one row for each task or step, showing when it waited and when it ran.

The layout does not depend on tasks: a row needs only a name, a state and time spans.
"""

from collections.abc import Mapping, Sequence
from typing import Final, Literal

import attrs

from tq.client.models import TaskInfo
from tq.util.units import format_rough_duration
from tq.web.svg.charts import WIDTH

ROWS_MAX: Final = 50
BAR_WIDTH_MIN: Final = 4.0
"""The smallest bar width, in units of ``WIDTH``, so that very short spans stay visible."""
NAMED_MAX: Final = 3
NOT_STARTED_STATES: Final = ("waiting", "scheduled", "pending")
TICKS_MAX: Final = 5
_UNITS_MS: Final = {"ms": 1, "s": 1_000, "min": 60_000, "h": 3_600_000, "d": 86_400_000}
_TICK_INTERVALS: Final = {
    "ms": (1, 2, 5, 10, 20, 50, 100, 200, 500),
    "s": (1, 2, 5, 10, 15, 30),
    "min": (1, 2, 5, 10, 15, 30),
    "h": (1, 2, 3, 6, 12),
    "d": (1, 2, 5, 10, 20, 50, 100, 200, 500, 1_000, 5_000),
}

SpanKind = Literal["after", "waited", "slept", "ran"]


@attrs.frozen
class Span:
    """A period between two Unix timestamps.

    ``kind`` is ``after`` while the task waited for the tasks in ``waited_for``, ``waited`` while it was queued,
    ``slept`` while it slept, and ``ran`` while it was running.
    """

    kind: SpanKind
    start: float
    end: float
    waited_for: str = ""

    def __str__(self) -> str:
        """Describe the span for a caption, such as ``queued for 3 s`` or ``waited 2 min for resize``."""
        duration = format_rough_duration(max(0.0, self.end - self.start))
        if self.kind == "after":  # The span is a wait for other tasks.
            return f"waited {duration} for {self.waited_for}"
        return f"{'queued' if self.kind == 'waited' else self.kind} for {duration}"


@attrs.frozen
class Row:
    """One row.

    Attributes:
        state: The task state that selects the row's colour.
        link: A path relative to the web UI's root, or an empty string if the row has no page.
        caption: The text beside the bars. Defaults to the description of the last span.
        is_pinned: The row takes precedence over longer rows if there are too many to draw.
    """

    name: str
    state: str
    spans: Sequence[Span]
    link: str
    caption: str = ""
    is_pinned: bool = False

    @property
    def duration_s(self) -> float:
        """The time spent queued or running, excluding the wait for dependencies."""
        return sum(span.end - span.start for span in self.spans if span.kind != "after")


@attrs.frozen
class Bar:
    """The position of a span on a time axis that is ``WIDTH`` units wide."""

    span: Span
    x: float
    width: float


@attrs.frozen
class Timeline:
    """The rows with their bars. ``total_rows`` also counts the rows that are not drawn."""

    rows: list[tuple[Row, list[Bar]]]
    duration_s: float
    total_rows: int

    @property
    def ticks(self) -> list[tuple[float, str]]:
        """The position and the label of each mark on the time axis, at round intervals from the start."""
        duration_ms = self.duration_s * 1000
        for unit, intervals in _TICK_INTERVALS.items():
            for interval in intervals:
                interval_ms = interval * _UNITS_MS[unit]
                if (count := int(duration_ms // interval_ms)) <= TICKS_MAX:
                    return [
                        (WIDTH * n * interval_ms / duration_ms, f"{n * interval}\xa0{unit}" if n else "0")
                        for n in range(count + 1)
                    ]
        return []


def build_timeline(rows: Sequence[Row]) -> Timeline | None:
    """Lay out the rows on one time axis, or return None if no row has a span.

    At most ``ROWS_MAX`` rows are kept: first the pinned ones, and then the longest. They are ordered by the start of
    their last span.
    """
    drawable = [row for row in rows if row.spans]
    by_priority = sorted(range(len(drawable)), key=lambda n: (not drawable[n].is_pinned, -drawable[n].duration_s))
    shown_rows = [drawable[n] for n in sorted(by_priority[:ROWS_MAX])]
    if not shown_rows:
        return None
    first_start = min(row.spans[0].start for row in shown_rows)
    duration_s = max(max(row.spans[-1].end for row in shown_rows) - first_start, 0.001)

    def place_bar(span: Span) -> Bar:
        width = max(BAR_WIDTH_MIN, WIDTH * (span.end - span.start) / duration_s)
        return Bar(span, min(WIDTH * (span.start - first_start) / duration_s, WIDTH - width), width)

    shown_rows.sort(key=lambda row: (row.spans[-1].start, row.spans[-1].end))
    return Timeline([(row, [place_bar(span) for span in row.spans]) for row in shown_rows], duration_s, len(rows))


def build_group_timeline(members: Sequence[TaskInfo], now: float) -> Timeline | None:
    """Build the timeline of a group or workflow. Unfinished spans extend to the Unix timestamp ``now``."""
    by_id = {task.id: task for task in members}
    if timeline := build_timeline([_build_row(task, by_id, now) for task in members]):
        timeline.rows.sort(key=lambda item: item[0].spans[-1].kind != "ran")  # Tasks that have not run come last.
    return timeline


def _build_row(task: TaskInfo, by_id: Mapping[str, TaskInfo], now: float) -> Row:
    """Divide a task's lifetime into spans: waiting for dependencies (``after``), queued (``waited``) and run.

    A nested group is never queued, so it counts as running once it is ready. The times are clamped, so that clock skew
    cannot make a span end before it starts.
    """
    created = task.created_at or now
    end = max(created, task.ended_at or now)
    parents = [by_id[id] for id, _on in task.depends_on if id in by_id]
    # The task became ready when the last of its dependencies finished.
    ready = min(end, max([created, *[parent.ended_at or now for parent in parents]]))
    is_group = task.members is not None
    started = None if task.state in NOT_STARTED_STATES else task.started_at
    if is_group:
        started = ready
    has_dependency_span = ready > created or any(parent.ended_at is None for parent in parents)
    spans = [Span("after", created, ready, _list_dependency_names(parents))] if has_dependency_span else []
    if started is None:
        # An empty queued span is added only if the row would otherwise have no span at all.
        spans += [Span("waited", ready, end)] if end > ready or not spans else []
    else:
        started = min(end, max(ready, started))
        spans += [Span("waited", ready, started)] if started > ready else []
        spans.append(Span("ran", started, end))
    name = f"{task.type}({task.arguments})" if task.arguments else task.type
    link = f"/{'groups' if is_group else 'tasks'}/{task.id}"
    caption = task.state if task.ended and started is None else ""
    return Row(name, task.state, spans, link, caption, is_pinned=task.state == "dead")


def _list_dependency_names(parents: Sequence[TaskInfo]) -> str:
    """List the task types of the dependencies, starting with those that are unfinished or finished last."""
    latest_first = sorted(parents, key=lambda parent: -(parent.ended_at or float("inf")))
    names = list(dict.fromkeys(parent.type for parent in latest_first))
    suffix = f" and {len(names) - NAMED_MAX} more" if len(names) > NAMED_MAX else ""
    return ", ".join(names[:NAMED_MAX]) + suffix
