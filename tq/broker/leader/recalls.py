"""Tracks which workers may hold prefetched tasks of each named limit, so that the leader can recall those tasks."""

from __future__ import annotations

from typing import Final

from tq import limits
from tq.statemachine.results import ApplyResult

GENERATION_MS: Final = 5 * limits.PREFETCH_WAIT_MS_MAX


class RecallIndex:
    """The sessions that have recently prefetched tasks, by the ID of the limit or key.

    There can be any number of keys, so the index keeps two generations and drops the older one periodically.
    """

    def __init__(self) -> None:
        self._current: dict[bytes, set[bytes]] = {}
        self._previous: dict[bytes, set[bytes]] = {}
        self._started_ms = 0

    def update(self, applied: ApplyResult) -> list[bytes]:
        """Record what an entry has prefetched, and return the sessions whose tasks it recalls."""
        if applied.time_ms - self._started_ms >= GENERATION_MS:
            self._previous, self._current, self._started_ms = self._current, {}, applied.time_ms
        for session, ids in applied.prefetched_limits.items():
            for id in ids:
                self._current.setdefault(id, set()).add(session)
        sessions: set[bytes] = set()
        for id in applied.recalled_limits:
            sessions.update(self._current.pop(id, ()), self._previous.pop(id, ()))
        return sorted(sessions)
