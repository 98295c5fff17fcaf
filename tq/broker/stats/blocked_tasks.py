"""Adds the blocked tasks to the queue summary."""

from __future__ import annotations

from typing import Final

import attrs

from tq.model.views import BlockedView
from tq.statemachine.blockers.counts import count_blocked
from tq.statemachine.blockers.oldest import OldestBlocked
from tq.store.txn import ReadTxn

SEARCH_KEYS_MIN: Final = 32
SEARCH_KEYS_MAX: Final = 1_000
SEARCH_KEYS_PER_S: Final = 100
"""The pace of the searches for the oldest blocked tasks, shared by all queues."""


@attrs.define
class _Search:
    oldest: OldestBlocked
    searched_ms: int


class BlockedTasks:
    """Measures each queue's blocked tasks.

    Attributes:
        limited_queues: The queues that must be measured again even if they have not changed, because a limit can open
            with time or through another queue.
    """

    def __init__(self) -> None:
        self.limited_queues: set[int] = set()
        self._searches: dict[int, _Search] = {}

    def measure(self, txn: ReadTxn, queue: int, pending: int, now_ms: int) -> BlockedView:
        """Return the fields about blocked tasks for a queue's row, which shows ``pending`` tasks."""
        blocked = count_blocked(txn, queue, now_ms) if pending else None
        if blocked is None or not blocked.is_limited:
            self.forget(queue)
            return {}
        self.limited_queues.add(queue)
        if not blocked.tasks:
            return {}
        # The row may have been read a few log entries earlier.
        view: BlockedView = {"blocked": min(blocked.tasks, pending)}
        search = self._searches.get(queue) or self._searches.setdefault(queue, _Search(OldestBlocked(queue), 0))
        due_keys = min((now_ms - search.searched_ms) * SEARCH_KEYS_PER_S // 1000, SEARCH_KEYS_MAX)
        search.searched_ms = now_ms
        oldest = search.oldest.search(txn, blocked.lines, max(SEARCH_KEYS_MIN, due_keys // len(self._searches)))
        if oldest is not None:
            view["oldest_blocked_id"], view["oldest_blocked_age_ms"] = oldest.id, max(0, now_ms - oldest.since_ms)
        return view

    def forget(self, queue: int) -> None:
        self.limited_queues.discard(queue)
        self._searches.pop(queue, None)
