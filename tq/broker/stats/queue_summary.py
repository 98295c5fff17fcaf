"""What stands in the queues of a node: what QUEUES, STATS and ``/metrics`` answer from.

Theory. To look at a queue costs some reads, there may be thousands of them, and ten browsers ask each second. So a
queue is looked at again only when an entry has touched it, and all who ask share one *look*. It is a second old at
most. Where few queues were touched, and for who has seen a later index, there is a new one at once.

A look is made in pieces, and whoever waits for it goes on with it: so nobody waits for an asker that has left.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence
from typing import Any, Final

import attrs
from sortedcontainers import SortedDict

from tq.broker.replica.replica import Replica
from tq.model import cbor
from tq.statemachine.apply import StateMachine
from tq.statemachine.views import queries
from tq.system import Clock

CACHE_MS: Final = 1_000
IMMEDIATE_REFRESH_QUEUES_MAX: Final = 50
ROWS_PER_CHUNK: Final = 500
PAGE_ROWS: Final = 100

Row = dict[str, Any]


@attrs.frozen
class QueueSummary:
    """All queues, by name.

    Attributes:
        number: of the looks that were begun.
        since: what was applied by then is in it. index: nothing later is.
        rows: as in ``queries.queue_pages``. data: the same as CBOR.
    """

    generation: int
    start_index: int
    created_ms: int
    index: int
    rows: Sequence[Row]
    encoded_rows: Sequence[bytes]

    def pages(self) -> Iterator[Sequence[Row]]:
        """The rows, so many at a time that a few dozen lines can be written of each."""
        for start in range(0, len(self.rows), PAGE_ROWS):
            yield self.rows[start : start + PAGE_ROWS]


class QueueSummaryCache:
    def __init__(self, replica: Replica, clock: Clock) -> None:
        self._applier = replica.applier
        self._log_time = replica.log_time
        self._clock = clock
        self._machine: StateMachine | None = None
        self._touched = set[int]()
        self._names: dict[int, str] = {}
        self._queues: SortedDict = SortedDict()  # by name: the row, and its CBOR, of age 0
        self._generation = 0
        self._summary = QueueSummary(0, -1, 0, -1, (), ())
        self._refresh_job: Iterator[None] | None = None

    def get(self, min_index: int = 0) -> Generator[None, None, QueueSummary]:
        """Yields after each piece of work. ``min_index``: applied here already."""
        before = self._generation
        while self._refresh_job is not None or (self._summary.generation <= before and self._is_stale(min_index)):
            if self._refresh_job is None:
                self._refresh_job = self._refresh()
            try:
                next(self._refresh_job)
            except StopIteration:
                self._refresh_job = None
            else:
                yield
        return self._summary

    def _is_stale(self, min_index: int) -> bool:
        look = self._summary
        if look.start_index < min_index or self._clock.monotonic_ms() - look.created_ms >= CACHE_MS:
            return True
        return (
            look.start_index < self._applier.applied_index
            and len(self._collect_touched()) <= IMMEDIATE_REFRESH_QUEUES_MAX
        )

    def _collect_touched(self) -> set[int]:
        machine = self._applier.machine
        if machine is not self._machine:  # it begins with another state, so all of it was touched
            self._machine = machine
            self._touched.clear()
            self._names.clear()
            self._queues.clear()
        self._touched |= machine.take_changed_queues()
        return self._touched

    def _refresh(self) -> Iterator[None]:
        self._generation += 1
        number, since, at_ms = self._generation, self._applier.applied_index, self._clock.monotonic_ms()
        touched = sorted(self._collect_touched())
        self._touched.clear()
        machine = self._machine
        for gone in touched:
            self._queues.pop(self._names.pop(gone, None), None)
        for page in queries.queue_pages(self._applier.txn, 0, touched):
            if self._applier.machine is not machine:
                return  # the next look begins with all of them
            for queue, row in page:
                self._names[queue] = row["name"]
                self._queues[row["name"]] = row, cbor.dumps(row)
            yield
        index, now_ms = self._applier.applied_index, self._log_time.now_ms()
        rows: list[Row] = []
        data: list[bytes] = []
        for row, encoded in self._queues.values():
            since_ms = row["oldest_ready_ms"]
            if since_ms is not None:
                age_ms = max(0, now_ms - since_ms)
                row = {**row, "oldest_ready_age_ms": age_ms}
                encoded = encoded[:-1] + cbor.dumps_uint(age_ms)  # it stands last, and a 0 is one byte
            rows.append(row)
            data.append(encoded)
            if len(rows) % ROWS_PER_CHUNK == 0:
                yield
        self._summary = QueueSummary(number, since, at_ms, index, rows, data)
