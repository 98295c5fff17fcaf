"""Waits for a task or group to finish, for a signal or a value, or for a log index. Each node serves its own.

Waits are limited in number and duration, and the client repeats a wait that times out. A wait is cancelled when its
connection closes.
"""

import heapq
import math
from collections.abc import Callable, Iterable
from typing import Any

import attrs

from tq import limits
from tq.broker.core.deadlines import Deadline, Deadlines
from tq.errors import Backpressure
from tq.model.enums import EventKind
from tq.statemachine.event_batch import EventBatch

FINAL_EVENTS = frozenset(
    {
        EventKind.COMPLETED,
        EventKind.CANCELLED,
        EventKind.EXPIRED,
        EventKind.SKIPPED,
        EventKind.DEAD,
        EventKind.PURGED,
        EventKind.GROUP_ENDED,
        EventKind.GROUP_PURGED,
    }
)
STALE_MAX = 64
"""How many unused indexes the heap may hold, beyond twice the live ones, before it is rebuilt."""


@attrs.define(eq=False)
class Wait:
    callback: Callable[[bool], None]  # Receives True if the event happened, or False on timeout.
    deadline: Deadline | None = None


class Watch:
    """The unreported tasks of a wait for several tasks (``handlers/watches.py``).

    Attributes:
        finished: A heap of (log time, sequence number, ID).
        is_lost: The watch may have missed the end of a task.
    """

    def __init__(self) -> None:
        self.unfinished: set[bytes] = set()
        self.finished: list[tuple[float, int, bytes]] = []
        self.is_lost = False
        self.size = 0  # The number of IDs that count toward the node's limit.
        self._count = 0

    def add_finished(self, id: bytes, ended_ms: float) -> None:
        self._count += 1
        heapq.heappush(self.finished, (ended_ms, self._count, id))


WaitTable = dict[Any, dict[Wait, None]]
"""The waits for each task ID or index, in the order of their creation."""


class WaitRegistry:
    """All waits on this node. Its length is their number."""

    def __init__(self, deadlines: Deadlines) -> None:
        self._deadlines = deadlines
        # The waits for tasks and groups by ID, for signals by (task ID, signal name), and for watches.
        self._by_task: WaitTable = {}
        self._by_values: WaitTable = {}  # The waits for a task to set a value or to finish, by its ID.
        self._by_index: WaitTable = {}
        # A heap of the awaited log indexes. It can still contain indexes whose waits have ended.
        self._indexes: list[int] = []
        self._count = 0
        self._watches: dict[bytes, list[Watch]] = {}  # By the ID of each unfinished task.
        self._watched_count = 0

    def wait_for_task(self, id: bytes, wait_ms: int, callback: Callable[[bool], None]) -> Callable[[], object]:
        """Call ``callback`` once: with True when the task finishes, or with False after ``wait_ms``.

        Returns a function that cancels the wait.
        """
        return self._wait_for(self._by_task, id, wait_ms, callback)

    def watch(self, watch: Watch, ids: list[bytes]) -> None:
        """Add unfinished tasks to a watch. Raises ``Backpressure`` if the node's watches have too many tasks."""
        size = len(watch.finished) + len(watch.unfinished) + len(ids)
        if self._watched_count + size - watch.size > limits.WATCHED_TASKS_MAX:
            raise Backpressure("this node has reached its limit of awaited tasks", retry_after=1)
        self._watched_count += size - watch.size
        watch.size = size
        for id in ids:
            self.watch_again(watch, id)

    def watch_again(self, watch: Watch, id: bytes) -> None:
        """Wait for an unfinished task that the watch's size already includes."""
        if id not in watch.unfinished:
            watch.unfinished.add(id)
            self._watches.setdefault(id, []).append(watch)

    def unwatch(self, watch: Watch) -> None:
        """Release a watch, which is then lost."""
        for id in watch.unfinished:
            watches = self._watches[id]
            watches.remove(watch)
            if not watches:
                del self._watches[id]
        self._watched_count -= watch.size
        watch.unfinished, watch.finished, watch.size, watch.is_lost = set(), [], 0, True

    def wait_for_watch(self, watch: Watch, wait_ms: int, callback: Callable[[bool], None]) -> Callable[[], object]:
        """Like ``wait_for_task``, but wait until an entry finishes some of a watch's tasks, or the watch is lost."""
        return self._wait_for(self._by_task, watch, wait_ms, callback)

    def wait_for_signal(
        self, id: bytes, name: str, wait_ms: int, callback: Callable[[bool], None]
    ) -> Callable[[], object]:
        """Like ``wait_for_task``, but wait until the task is sent the signal ``name``."""
        return self._wait_for(self._by_task, (id, name), wait_ms, callback)

    def on_signal(self, id: bytes, name: str) -> None:
        """End the waits for the signal ``name`` to task ``id``, and pass True (success) to their callbacks."""
        self._finish_all(self._by_task, (id, name), True)

    def wait_for_values(self, id: bytes, wait_ms: int, callback: Callable[[bool], None]) -> Callable[[], object]:
        """Like ``wait_for_task``, but also stop waiting when the task sets a value."""
        return self._wait_for(self._by_values, id, wait_ms, callback)

    def on_values_written(self, ids: Iterable[bytes]) -> None:
        """End the waits for the values of these tasks."""
        for id in ids:
            self._finish_all(self._by_values, id, True)

    def _wait_for(
        self, table: WaitTable, key: object, wait_ms: int, callback: Callable[[bool], None]
    ) -> Callable[[], object]:
        wait = self._create(callback)
        table.setdefault(key, {})[wait] = None
        wait.deadline = self._deadlines.call_later(wait_ms, lambda: self._finish(table, key, wait, False))
        return lambda: self._remove(table, key, wait)

    def wait_for_index(self, index: int, wait_ms: int, callback: Callable[[bool], None]) -> Callable[[], object]:
        """Like ``wait_for_task``, but wait until the entry ``index`` is applied."""
        wait = self._create(callback)
        if index not in self._by_index:
            self._by_index[index] = {}
            heapq.heappush(self._indexes, index)
            # Cancelled and expired waits leave their indexes in the heap. Rebuild it when most of them are stale.
            if len(self._indexes) > 2 * len(self._by_index) + STALE_MAX:
                self._indexes = sorted(self._by_index)
        self._by_index[index][wait] = None
        wait.deadline = self._deadlines.call_later(wait_ms, lambda: self._finish(self._by_index, index, wait, False))
        return lambda: self._remove(self._by_index, index, wait)

    def on_applied(self, index: int, events: EventBatch) -> None:
        """End the waits for this entry's index, and for the tasks that it has finished.

        ``events`` holds the entry's task events in *runs*. Each run has one kind of event and the IDs of its tasks.
        """
        for table in filter(None, (self._by_task, self._by_values)):
            for run in events.runs:
                if run.kind in FINAL_EVENTS and not table.keys().isdisjoint(run.ids):
                    for id in run.ids:
                        self._finish_all(table, id, True)
        if self._watches:
            self._update_watches(events)
        self.on_index_applied(index)

    def _update_watches(self, events: EventBatch) -> None:
        changed: dict[Watch, None] = {}
        for run in events.runs:
            if run.kind in FINAL_EVENTS and not self._watches.keys().isdisjoint(run.ids):
                for id in run.ids:
                    for watch in self._watches.pop(id, ()):
                        watch.unfinished.remove(id)
                        watch.add_finished(id, math.inf)  # It follows the tasks that had finished when they were added.
                        changed[watch] = None
        for watch in changed:
            self._finish_all(self._by_task, watch, True)

    def on_index_applied(self, index: int) -> None:
        """End the waits for all log indexes up to ``index``, and pass True (success) to their callbacks."""
        while self._indexes and self._indexes[0] <= index:
            self._finish_all(self._by_index, heapq.heappop(self._indexes), True)

    def on_state_replaced(self, index: int) -> None:
        """Update the waits after a snapshot has replaced the log up to ``index``.

        The node never applied the entries that the snapshot replaces, so any task may have finished unnoticed. All
        waits for tasks and signals therefore end, and their callers check the state again.
        """
        for watch in {watch: None for watches in self._watches.values() for watch in watches}:
            self.unwatch(watch)
        for table in (self._by_task, self._by_values):
            for id in list(table):
                self._finish_all(table, id, True)
        self.on_index_applied(index)

    def clear(self) -> None:
        """End all waits as timed out, because the node is stopping."""
        for table in (self._by_task, self._by_values, self._by_index):
            for key in list(table):
                self._finish_all(table, key, False)

    def is_awaited(self, id: bytes) -> bool:
        return id in self._by_task or id in self._by_values or id in self._watches

    def __len__(self) -> int:
        return self._count

    def _create(self, callback: Callable[[bool], None]) -> Wait:
        if self._count >= limits.WAITS_MAX:
            raise Backpressure(
                "this node has reached its limit of concurrent wait requests. Try again later", retry_after=1
            )
        self._count += 1
        return Wait(callback)

    def _remove(self, table: WaitTable, key: object, wait: Wait) -> bool:
        """Remove a wait without calling it. Return False if it has already ended."""
        waits = table.get(key)
        if waits is None or wait not in waits:
            return False
        del waits[wait]
        if not waits:
            del table[key]
        self._count -= 1
        if wait.deadline is not None:
            wait.deadline.cancel()
        return True

    def _finish(self, table: WaitTable, key: object, wait: Wait, happened: bool) -> None:
        """End a wait unless it has already ended. ``happened`` is False for a timeout."""
        if self._remove(table, key, wait):
            wait.callback(happened)

    def _finish_all(self, table: WaitTable, key: object, happened: bool) -> None:
        for wait in list(table.get(key, ())):
            self._finish(table, key, wait, happened)
