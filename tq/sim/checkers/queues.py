"""What settings of queues promise, judged by the log: the events of each entry, in their order.

    paused      no grant from a queue between its pause and its resumption
    full        no task is created in a queue that has its max_length, or more
    crowded     no task starts in a queue of which as many run as its concurrency says, or more

It knows the events only: a set of the tasks that wait is kept beside, and is not what the machine counts.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from tq.broker.broker import Broker
from tq.model.enums import EventKind
from tq.sim.checkers.limits import LEASE_END_EVENTS
from tq.sim.checkers.violation import InvariantViolation
from tq.statemachine.results import ApplyResult

ENQUEUE_EVENTS = (EventKind.CREATED, EventKind.READY, EventKind.SCHEDULED, EventKind.WAITING)
DEQUEUE_EVENTS = (
    EventKind.STARTED, EventKind.COMPLETED, EventKind.CANCELLED, EventKind.EXPIRED, EventKind.SKIPPED, EventKind.DEAD, EventKind.PURGED,
)  # fmt: skip


class QueueChecker:
    """
    Attributes:
        seen: how often each thing was judged or happened, so that a run can tell that it had something to judge.
    """

    def __init__(self) -> None:
        self.seen: Counter[str] = Counter()
        self._index = 0
        self._paused: dict[str, str] = {}  # queue -> by whom
        self._max_lengths: dict[str, int] = {}
        self._queued_tasks: dict[bytes, str] = {}  # task -> queue
        self._lengths: Counter[str] = Counter()
        self._concurrency: dict[str, int] = {}
        self._running_tasks: dict[bytes, str] = {}
        self._running: Counter[str] = Counter()

    def watch(self, broker: Broker) -> None:
        """Look at all that ``broker`` applies, each entry once, whoever applies it first."""
        apply: Callable[[ApplyResult], None] = broker.replica.events.on_applied

        def look(applied: ApplyResult) -> None:
            self.check_entry(applied, broker.replica.applier.machine.queue_name)
            apply(applied)

        broker.replica.events.on_applied = look  # type: ignore[method-assign]

    def check_entry(self, applied: ApplyResult, queue_name: Callable[[int], str]) -> None:
        if applied.index <= self._index:
            return
        self._index = applied.index
        for kind, id, number, _type, fence, extra in applied.events:
            queue = queue_name(number)
            if kind == EventKind.QUEUE_PAUSED:
                self._paused[queue] = extra[0]  # type: ignore[index]
                self.seen["pauses"] += 1
            elif kind == EventKind.QUEUE_RESUMED:
                del self._paused[queue]
            elif kind == EventKind.QUEUE_SET:
                self._on_settings(queue, extra[1])  # type: ignore[index]
            else:
                self._on_task_event(EventKind(kind), id, queue, fence)

    def _on_settings(self, queue: str, changes: dict[str, int | None]) -> None:
        if "max_length" in changes:
            self._max_lengths.pop(queue, None)
            if (most := changes["max_length"]) is not None:
                self._max_lengths[queue] = most
                self.seen["bounds"] += 1
        if "concurrency" in changes:
            self._concurrency.pop(queue, None)
            if (most := changes["concurrency"]) is not None:
                self._concurrency[queue] = most

    def _on_task_event(self, kind: EventKind, id: bytes, queue: str, fence: int) -> None:
        where = f"entry {self._index}: task {id.hex()}"
        if kind is EventKind.STARTED and queue in self._paused:
            raise InvariantViolation(
                f"{where} was granted under {fence} from {queue!r}, which {self._paused[queue]} has paused"
            )
        if kind is EventKind.CREATED and queue in self._max_lengths:
            self.seen["created under a bound"] += 1
            if self._lengths[queue] >= self._max_lengths[queue]:
                raise InvariantViolation(
                    f"{where} was taken into {queue!r}, which has {self._lengths[queue]} of {self._max_lengths[queue]}"
                )
        if kind is EventKind.STARTED:
            self._on_start(where, id, queue)
        is_over = kind in LEASE_END_EVENTS and self._running_tasks.pop(id, None) is not None
        self._running[queue] -= is_over
        is_asleep = is_over and kind is EventKind.WAITING  # it takes no room
        if kind in ENQUEUE_EVENTS and id not in self._queued_tasks and not is_asleep:
            self._queued_tasks[id] = queue
            self._lengths[queue] += 1
        elif kind in DEQUEUE_EVENTS and self._queued_tasks.pop(id, None) is not None:
            self._lengths[queue] -= 1

    def _on_start(self, where: str, id: bytes, queue: str) -> None:
        if queue in self._concurrency:
            self.seen["started under a bound"] += 1
            if self._running[queue] >= self._concurrency[queue]:
                raise InvariantViolation(
                    f"{where} started in {queue!r}, of which {self._running[queue]} of {self._concurrency[queue]} run"
                )
        self._running_tasks[id] = queue
        self._running[queue] += 1
