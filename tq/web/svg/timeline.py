"""What belongs together on one line of time: a bar a row, which says when it waited, for what, and when it ran.

A row knows nothing of tasks: whatever has a name, a state and times can stand in one.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, Literal

import attrs

from tq.client.models import TaskInfo
from tq.util.time_format import format_rough_duration
from tq.web.svg.charts import WIDTH

ROWS_MAX: Final = 50
BAR_WIDTH_MIN: Final = 4.0
"""Of WIDTH: what was very short is seen, too."""
NAMED_MAX: Final = 3
NOT_STARTED_STATES: Final = ("waiting", "scheduled", "pending")

SpanKind = Literal["after", "waited", "ran"]


@attrs.frozen
class Span:
    """start, end: epoch seconds. ``after``: it could not begin, because of ``what``."""

    kind: SpanKind
    start: float
    end: float
    waited_for: str = ""

    def __str__(self) -> str:
        took = format_rough_duration(max(0.0, self.end - self.start))
        if self.kind == "after":
            return f"waited {took} for {self.waited_for}"
        return f"{'ran' if self.kind == 'ran' else 'queued'} for {took}"


@attrs.frozen
class Row:
    """state: of a task, whose colour it gets. link: below the root."""

    name: str
    state: str
    spans: Sequence[Span]
    link: str

    @property
    def duration_s(self) -> float:
        return sum(span.end - span.start for span in self.spans if span.kind != "after")


@attrs.frozen
class Bar:
    """Of WIDTH."""

    span: Span
    x: float
    width: float


@attrs.frozen
class Timeline:
    """length: seconds from the first to the last moment. many: how many rows there are, drawn or not."""

    rows: list[tuple[Row, list[Bar]]]
    duration_s: float
    total_rows: int


def build_timeline(rows: Sequence[Row]) -> Timeline | None:
    """In order of their beginning; if there are too many, those that took longest. None: nothing to draw."""
    longest = sorted((row for row in rows if row.spans), key=lambda row: -row.duration_s)[:ROWS_MAX]
    if not longest:
        return None
    since = min(row.spans[0].start for row in longest)
    length = max(max(row.spans[-1].end for row in longest) - since, 0.001)

    def bar(span: Span) -> Bar:
        width = max(BAR_WIDTH_MIN, WIDTH * (span.end - span.start) / length)
        return Bar(span, min(WIDTH * (span.start - since) / length, WIDTH - width), width)

    longest.sort(key=lambda row: (row.spans[-1].start, row.spans[-1].end))
    return Timeline([(row, [bar(span) for span in row.spans]) for row in longest], length, len(rows))


def build_group_timeline(members: Sequence[TaskInfo], now: float) -> Timeline | None:
    """now: epoch seconds, up to which what has not ended goes on."""
    by_id = {task.id: task for task in members}
    return build_timeline([_build_row(task, by_id, now) for task in members])


def _build_row(task: TaskInfo, by_id: Mapping[str, TaskInfo], now: float) -> Row:
    created = task.created_at or now
    end = max(created, task.ended_at or now)
    parents = [by_id[id] for id, _on in task.depends_on if id in by_id]
    ready = min(end, max([created, *[parent.ended_at or now for parent in parents]]))
    is_group = task.members is not None
    began = ready if is_group else None if task.state in NOT_STARTED_STATES else task.started_at
    has_waited = ready > created or any(parent.ended_at is None for parent in parents)
    spans = [Span("after", created, ready, _list_dependency_names(parents))] if has_waited else []
    if began is None:
        spans += [Span("waited", ready, end)] if end > ready or not spans else []
    else:
        began = min(end, max(ready, began))
        spans += [Span("waited", ready, began)] if began > ready else []
        spans.append(Span("ran", began, end))
    return Row(task.type, task.state, spans, f"/{'groups' if is_group else 'tasks'}/{task.id}")


def _list_dependency_names(parents: Sequence[TaskInfo]) -> str:
    """Those that ended last first, or have not ended."""
    last = sorted(parents, key=lambda parent: -(parent.ended_at or float("inf")))
    names = list(dict.fromkeys(parent.type for parent in last))
    more = f" and {len(names) - NAMED_MAX} more" if len(names) > NAMED_MAX else ""
    return ", ".join(names[:NAMED_MAX]) + more
