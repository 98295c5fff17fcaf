"""Limits how long the automatic tries of paused tasks keep other tasks waiting.

A try is *idle* if all of its known branches are blocked, so that none can make the missing call. It then almost always
diverges again, and should release its slot if tasks are queued. But tq cannot see every source of a call, such as a
thread that has not called a step yet. One task at a time therefore keeps its full time, so that correct code also
recovers on a worker that always has a backlog.
"""

from __future__ import annotations

from typing import Final

from tq.util.interrupt_safe import new_lock

REST_FACTOR: Final = 4
"""After a task has idled, other tasks may not do so for this many times as long."""
RESERVATION_MS: Final = 2_000  # Much longer than the interval at which an idle try renews its permission.


class IdleTries:
    """Chooses the one paused task whose tries may idle in a slot despite a backlog. Any thread may use it."""

    def __init__(self) -> None:
        self._lock = new_lock()
        self._task_id: bytes | None = None
        self._reserved_until_ms = 0

    def allow(self, task_id: bytes, idle_ms: int, now_ms: int) -> bool:
        """Return whether a try may idle for ``idle_ms`` in total. Call this again as that time grows."""
        with self._lock:
            if self._task_id not in (None, task_id) and now_ms < self._reserved_until_ms:
                return False
            self._task_id = task_id
            self._reserved_until_ms = now_ms + RESERVATION_MS + REST_FACTOR * idle_ms
            return True
