"""What this node counts of what happens, and remembers of it for a while."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import attrs

from tq.broker.core.context import NodeContext
from tq.broker.core.histogram import Histogram
from tq.broker.replica.replica import Replica
from tq.broker.stats.queue_summary import Summary
from tq.broker.stats.run_times import RunTimes
from tq.broker.stats.timeseries import Recent
from tq.model.enums import EventKind
from tq.statemachine.results import GROUP_EVENTS, QUEUE_EVENTS, Applied
from tq.statemachine.views import queries

LOOK_MS: Final = 10_000
PAGE_QUEUES: Final = 25
ENDS_QUEUES: Final = frozenset({EventKind.PURGED, EventKind.QUEUE_SET, EventKind.QUEUE_RESUMED})
"""After which a queue may be gone."""

_NAMES: Final = {int(kind): kind.name.lower() for kind in EventKind}


@attrs.define
class Counters:
    """What a node has counted since it started. ``events``: by queue and name, of the entries that were applied while
    this node led, so that the nodes of a cluster add up to what happened. A queue that is gone takes its own with it.
    """

    submits: Histogram = attrs.field(factory=Histogram)  # from a submission read to its answer
    events: dict[str, dict[str, int]] = attrs.field(factory=dict)
    leases_expired: int = 0
    stale_results: int = 0
    requests: int = 0
    connections_refused: int = 0

    def count(self, queue: str, kind: int, count: int) -> None:
        if kind in QUEUE_EVENTS or kind in GROUP_EVENTS:
            return  # of no task
        events = self.events.get(queue)
        if events is None:
            events = self.events[queue] = {}
        name = _NAMES[kind]
        events[name] = events.get(name, 0) + count
        if kind == EventKind.CRASHED:
            self.leases_expired += count
        elif kind == EventKind.STALE_REFUSED:
            self.stale_results += count

    def pages(self) -> Iterator[list[list[object]]]:
        """``[queue, event, count]`` each, in order; a page takes about a millisecond."""
        names = sorted(self.events)
        for start in range(0, len(names), PAGE_QUEUES):
            yield [
                [queue, event, count]
                for queue in names[start : start + PAGE_QUEUES]
                for event, count in sorted(self.events.get(queue, {}).items())
            ]


class Statistics:
    def __init__(self, context: NodeContext, replica: Replica) -> None:
        self._clock = context.clock
        self._routing = context.routing
        self._applier = applier = replica.applier
        self._log_time = replica.log_time
        self.counters = Counters()
        self.recent = Recent(lambda: applier.machine.tasks["pending"])
        self.run_times = RunTimes()
        self.summary = Summary(replica, context.clock)
        self._next_ms = 0
        self._looking: Iterator[None] = iter(())

    def run_once(self) -> None:
        """For how long the first in line has waited. Each queue that an entry has touched is looked at for that, so it
        is done in pieces, one a turn."""
        for _ in self._looking:
            return
        now_ms = self._clock.monotonic_ms()
        if now_ms >= self._next_ms:
            self._next_ms = now_ms + LOOK_MS
            self._looking = self._look()

    def _look(self) -> Iterator[None]:
        """Paused queues wait for somebody, and not for workers."""
        yield from self.run_times.look(lambda: self._applier.txn)
        look = yield from self.summary.look()
        served = (row["oldest_ready_age_ms"] for row in look.rows if row["settings"]["paused"] is None)
        self.recent.oldest_ms = max(served, default=0)
        self.pass_time()  # or steps in which nothing was applied would all get the last value

    def now_ms(self) -> int:
        """Of the log."""
        return self._log_time.now_ms()

    def pass_time(self) -> None:
        """In the history. Without a leader nobody knows what is decided meanwhile."""
        if self._routing.without_leader_ms is None:
            self.recent.passed(self._log_time.now_ms())

    def mark(self, what: str, **facts: str | int | None) -> None:
        """What explains a bend in the history: another leader, other workers."""
        self.recent.mark(self._log_time.now_ms(), what, **facts)

    def begin_anew(self) -> None:
        """The state was replaced."""
        self.recent.begin_anew()
        self.run_times.begin_anew()

    def applied(self, applied: Applied) -> None:
        machine, gone = self._applier.machine, set()
        counts = applied.events.counts()
        self.recent.applied(applied.time_ms, counts)
        self.run_times.applied(applied.events.runs)
        if any(kind in QUEUE_EVENTS for kind, _queue in counts):
            self._mark_queues(applied)
        for (kind, queue), count in counts.items():
            if self._routing.is_serving:
                self.counters.count(machine.queue_name(queue), kind, count)
            if kind in ENDS_QUEUES:
                gone.add(queue)
        for queue in gone:
            if not queries.has_queue(self._applier.txn, queue):
                self.counters.events.pop(machine.queue_name(queue), None)

    def _mark_queues(self, applied: Applied) -> None:
        """So does an operator's change."""
        for kind, _id, queue, _type, _fence, extra in applied.events:
            if kind in QUEUE_EVENTS and isinstance(extra, list):
                name = self._applier.machine.queue_name(queue)
                self.recent.mark(applied.time_ms, EventKind(kind).name.lower(), queue=name, by=extra[0])
