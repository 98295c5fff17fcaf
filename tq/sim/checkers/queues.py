"""Checks queue settings against the events of each log entry, in log order.

- No task is granted from a paused queue.
- No task is created in a queue that has reached its ``max_length``.
- No task starts in a queue that has reached its ``concurrency``.

The checker tracks queued and running tasks from events alone, independently of the state machine's counters.
"""

from collections import Counter
from collections.abc import Callable

from tq.broker.broker import Broker
from tq.model.enums import EventKind
from tq.sim.checkers.effects import on_each_entry
from tq.sim.checkers.limits import LEASE_END_EVENTS
from tq.sim.checkers.violation import InvariantViolation
from tq.statemachine.results import ApplyResult

_EVENT_AUTHOR = 0  # Positions in the extra data of a queue's event
_EVENT_SETTINGS = 1
ENQUEUE_EVENTS = (EventKind.CREATED, EventKind.READY, EventKind.SCHEDULED, EventKind.WAITING)
DEQUEUE_EVENTS = (
    EventKind.STARTED,
    EventKind.COMPLETED,
    EventKind.CANCELLED,
    EventKind.EXPIRED,
    EventKind.SKIPPED,
    EventKind.DEAD,
    EventKind.PURGED,
)


class QueueChecker:
    """A checker for pauses, length limits and concurrency limits.

    Attributes:
        seen: How often each setting was changed or checked, so that a test can assert that the run exercised it.
    """

    def __init__(self) -> None:
        self.seen: Counter[str] = Counter()
        self._last_checked_index = 0
        self._paused: dict[str, str] = {}  # Queue name -> who paused it
        self._max_lengths: dict[str, int] = {}
        self._queued_tasks: dict[bytes, str] = {}  # The queue of each queued task.
        self._queued_counts: Counter[str] = Counter()  # By queue
        self._concurrency: dict[str, int] = {}  # The concurrency limit of each queue that has one.
        self._running_tasks: dict[bytes, str] = {}  # The queue of each running task.
        self._running_counts: Counter[str] = Counter()  # By queue

    def watch(self, broker: Broker) -> None:
        """Check the entries that ``broker`` applies. Each entry is checked once, on the first node that applies it."""
        on_each_entry(broker, lambda applied: self.check_entry(applied, broker.replica.applier.machine.queue_name))

    def check_entry(self, applied: ApplyResult, queue_name: Callable[[int], str]) -> None:
        """Check the events of one log entry, unless it was already checked. Raises ``InvariantViolation``."""
        if applied.index <= self._last_checked_index:
            return
        self._last_checked_index = applied.index
        for kind, id, queue_number, _type, fence, extra in applied.events:
            queue = queue_name(queue_number)
            if kind == EventKind.QUEUE_PAUSED:
                self._paused[queue] = extra[_EVENT_AUTHOR]  # type: ignore[index]
                self.seen["pauses"] += 1
            elif kind == EventKind.QUEUE_RESUMED:
                del self._paused[queue]
            elif kind == EventKind.QUEUE_SET:
                self._on_settings(queue, extra[_EVENT_SETTINGS])  # type: ignore[index]
            else:
                self._on_task_event(EventKind(kind), id, queue, fence)

    def _on_settings(self, queue: str, changes: dict[str, int | None]) -> None:
        """Record changes to a queue's maximum length and concurrency limit. A value of None removes the limit."""
        if "max_length" in changes:
            self._max_lengths.pop(queue, None)
            if (limit := changes["max_length"]) is not None:
                self._max_lengths[queue] = limit
                self.seen["bounds"] += 1
        if "concurrency" in changes:
            self._concurrency.pop(queue, None)
            if (limit := changes["concurrency"]) is not None:
                self._concurrency[queue] = limit

    def _on_task_event(self, kind: EventKind, id: bytes, queue: str, fence: int) -> None:
        location = f"entry {self._last_checked_index}: task {id.hex()}"
        if kind is EventKind.STARTED and queue in self._paused:
            raise InvariantViolation(
                f"{location} was granted with fence {fence} from {queue!r}, which {self._paused[queue]} has paused"
            )
        if kind is EventKind.CREATED and queue in self._max_lengths:
            self.seen["created under a bound"] += 1
            if self._queued_counts[queue] >= self._max_lengths[queue]:
                raise InvariantViolation(
                    f"{location} was accepted into the full queue {queue!r}, which has {self._queued_counts[queue]} of "
                    f"{self._max_lengths[queue]} tasks"
                )
        if kind is EventKind.STARTED:
            self._on_start(location, id, queue)
        has_lease_ended = kind in LEASE_END_EVENTS and self._running_tasks.pop(id, None) is not None
        # Subtracts 1 if the task has stopped running.
        self._running_counts[queue] -= has_lease_ended
        # A running task that starts waiting has been suspended. Unlike other waiting tasks, it does not count towards
        # the queue's maximum length.
        is_suspended = has_lease_ended and kind is EventKind.WAITING
        if kind in ENQUEUE_EVENTS and id not in self._queued_tasks and not is_suspended:
            self._queued_tasks[id] = queue
            self._queued_counts[queue] += 1
        elif kind in DEQUEUE_EVENTS and self._queued_tasks.pop(id, None) is not None:
            self._queued_counts[queue] -= 1

    def _on_start(self, location: str, id: bytes, queue: str) -> None:
        if queue in self._concurrency:
            self.seen["started under a bound"] += 1
            if self._running_counts[queue] >= self._concurrency[queue]:
                raise InvariantViolation(
                    f"{location} started in {queue!r} with {self._running_counts[queue]} of {self._concurrency[queue]} "
                    "slots already in use"
                )
        self._running_tasks[id] = queue
        self._running_counts[queue] += 1
