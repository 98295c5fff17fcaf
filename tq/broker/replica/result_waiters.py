"""Waits for the end of a task or group, and for an index: answered by push, on every node, at its applied index.

A wait is bounded in time (the client asks again) and in number; it dies with its connection.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from typing import Any

import attrs

from tq import limits
from tq.broker.core.deadlines import Deadline, Deadlines
from tq.errors import Backpressure
from tq.model.enums import EventKind
from tq.statemachine.event_batch import EventBatch

FINAL_EVENTS = frozenset(
    {
        EventKind.COMPLETED, EventKind.CANCELLED, EventKind.EXPIRED, EventKind.SKIPPED, EventKind.DEAD, EventKind.PURGED,
        EventKind.GROUP_ENDED, EventKind.GROUP_PURGED,
    }
)  # fmt: skip
STALE_MAX = 64


@attrs.define(eq=False)
class Wait:
    callback: Callable[[bool], None]  # with True: it happened; False: the time is over
    deadline: Deadline | None = None


WaitTable = dict[Any, dict[Wait, None]]
"""Who waits for what, in order."""


class WaitRegistry:
    def __init__(self, deadlines: Deadlines) -> None:
        self._deadlines = deadlines
        self._by_task: WaitTable = {}
        self._by_index: WaitTable = {}
        self._indexes: list[int] = []  # a heap of those, and of some that nobody waits for any more
        self._count = 0

    def wait_for_task(self, id: bytes, wait_ms: int, call: Callable[[bool], None]) -> Callable[[], object]:
        """Call once: with True when the task ends, with False after ``wait_ms``. Returns what forgets the wait."""
        wait = self._create(call)
        self._by_task.setdefault(id, {})[wait] = None
        wait.deadline = self._deadlines.call_later(wait_ms, lambda: self._finish(self._by_task, id, wait, False))
        return lambda: self._remove(self._by_task, id, wait)

    def wait_for_index(self, index: int, wait_ms: int, call: Callable[[bool], None]) -> Callable[[], object]:
        """Call once: with True when ``index`` is applied here, with False after
        ``wait_ms``. Returns what forgets it."""
        wait = self._create(call)
        if index not in self._by_index:
            self._by_index[index] = {}
            heapq.heappush(self._indexes, index)
            if len(self._indexes) > 2 * len(self._by_index) + STALE_MAX:
                self._indexes = sorted(self._by_index)
        self._by_index[index][wait] = None
        wait.deadline = self._deadlines.call_later(wait_ms, lambda: self._finish(self._by_index, index, wait, False))
        return lambda: self._remove(self._by_index, index, wait)

    def on_applied(self, index: int, events: EventBatch) -> None:
        if self._by_task:
            by_task = self._by_task
            for run in events.runs:
                if run.kind in FINAL_EVENTS and not by_task.keys().isdisjoint(run.ids):
                    for id in run.ids:
                        self._finish_all(by_task, id, True)
        self.on_index_applied(index)

    def on_index_applied(self, index: int) -> None:
        """All up to there is applied here."""
        while self._indexes and self._indexes[0] <= index:
            self._finish_all(self._by_index, heapq.heappop(self._indexes), True)

    def on_state_replaced(self, index: int) -> None:
        """All up to ``index`` is applied here, and nobody saw how. Who waits for a task looks at it, and asks again."""
        for id in list(self._by_task):
            self._finish_all(self._by_task, id, True)
        self.on_index_applied(index)

    def clear(self) -> None:
        """The node stops: all waits are over."""
        for id in list(self._by_task):
            self._finish_all(self._by_task, id, False)
        for index in list(self._by_index):
            self._finish_all(self._by_index, index, False)

    def __len__(self) -> int:
        return self._count

    def _create(self, call: Callable[[bool], None]) -> Wait:
        if self._count >= limits.WAITS_MAX:
            raise Backpressure(
                "this node has reached its limit of concurrent wait requests. Try again later", retry_after=1
            )
        self._count += 1
        return Wait(call)

    def _remove(self, table: WaitTable, key: object, wait: Wait) -> bool:
        """False: it is over already."""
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
        if self._remove(table, key, wait):
            wait.callback(happened)

    def _finish_all(self, table: WaitTable, key: object, happened: bool) -> None:
        for wait in list(table.get(key, ())):
            self._finish(table, key, wait, happened)
