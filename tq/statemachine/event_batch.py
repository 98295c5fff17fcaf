"""The ordered events of one log entry.

Most entries do the same thing to many tasks, and usually there are no subscribers. Consecutive similar events are
therefore stored as one *run*, and are expanded into rows only when they are iterated. Building a row for every event
took 5% of a broker's time.
"""

from collections.abc import Iterator, Sequence
from itertools import repeat
from typing import NamedTuple

EventRow = tuple[int, bytes, int, int, int, object]
"""One event as ``(kind, id, queue number, type number, fence, extra)``. See ``results.ApplyResult``."""


class EventRun(NamedTuple):
    """Consecutive events that differ only in their IDs and fences."""

    kind: int
    queue: int
    type: int
    extra: object
    ids: Sequence[bytes]
    fences: Sequence[int] | None  # None means that every fence is 0.


class EventBatch:
    """A sequence of events in which consecutive similar events are stored together as one run."""

    __slots__ = ("_open_run", "runs")

    def __init__(self) -> None:
        self.runs: list[EventRun] = []
        self._open_run: EventRun | None = None  # The latest run of `add`. Its lists grow while it is the last run.

    def add(self, kind: int, id: bytes, queue: int, type_: int, fence: int, extra: object = None) -> None:
        """Add one event about task ``id``, with its fencing token and an optional detail that depends on ``kind``."""
        run = self._open_run
        if run is not None and run is self.runs[-1] and run.extra is extra and run[:3] == (kind, queue, type_):
            run.ids.append(id)  # type: ignore[attr-defined]
            run.fences.append(fence)  # type: ignore[union-attr]
        else:
            self._open_run = EventRun(kind, queue, type_, extra, [id], [fence])
            self.runs.append(self._open_run)

    def add_many(self, kind: int, ids: Sequence[bytes], queue: int, type_: int) -> None:
        """Add one event per ID, with no fence and no extra data."""
        self.runs.append(EventRun(kind, queue, type_, None, ids, None))

    def start_run(self, kind: int, queue: int, type_: int) -> tuple[list[bytes], list[int]]:
        """Start an empty run of events of one kind, queue and task type, and return two lists for the caller to fill.

        For each event, the caller appends the task's ID to the first list and its fencing token to the second. That is
        cheaper than adding the events one by one. The lists must not change once another event has been added to the
        batch.
        """
        ids: list[bytes] = []
        fences: list[int] = []
        self.runs.append(EventRun(kind, queue, type_, None, ids, fences))
        return ids, fences

    def __eq__(self, other: object) -> bool:
        """Compare the events, regardless of how they are divided into runs."""
        return isinstance(other, EventBatch) and list(self) == list(other)

    __hash__ = None  # type: ignore[assignment]  # Batches are mutable.

    def __repr__(self) -> str:
        return f"EventBatch({list(self)})"

    def __len__(self) -> int:
        return sum([len(run.ids) for run in self.runs])

    def __iter__(self) -> Iterator[EventRow]:
        for kind, queue, type_, extra, ids, fences in self.runs:
            for id, fence in zip(ids, repeat(0) if fences is None else fences):  # noqa: B905  # ``repeat`` is endless.
                yield kind, id, queue, type_, fence, extra

    def count_by_kind_and_queue(self) -> dict[tuple[int, int], int]:
        counts: dict[tuple[int, int], int] = {}
        for kind, queue, _type, _extra, ids, _fences in self.runs:
            counts[kind, queue] = counts.get((kind, queue), 0) + len(ids)
        return counts
