"""Detects that an embedded worker has lost its tasks because its process was paused.

Neither sign suffices alone. A pause is harmless if the broker was paused too, or has waited for a debugger. A session
can also end without a pause.
"""

from __future__ import annotations

from collections.abc import Sequence

from tq.worker.attempts.attempt import RunningAttempt


class PauseDetector:
    """Compares consecutive polls of one thread. Only ``is_suspect`` may be called from another thread."""

    def __init__(self, now_ms: int) -> None:
        self._polled_ms = self._until_ms = now_ms
        self._session: bytes | None = None  # The session of the attempts in `_leased`, if there are any.
        self._leased: Sequence[RunningAttempt] = ()
        self._seen_fences: set[int] = set()
        self._paused_session: bytes | None = None
        self._suspects: Sequence[RunningAttempt] = ()  # The attempts that were running when the latest pause began.
        self._is_reported = False

    def poll(self, now_ms: int, session: bytes | None, running: Sequence[RunningAttempt], slack_ms: int) -> bool:
        """Return True once for each pause that has cost a task its lease.

        ``slack_ms`` is the shortest pause that can do so. It also limits the wait for the broker's response.
        """
        if now_ms - self._polled_ms >= slack_ms:
            # A breakpoint at the start of a task pauses the process before any poll has seen that attempt.
            unseen = [attempt for attempt in running if attempt.fence not in self._seen_fences]
            self._suspects, self._paused_session = [*self._leased, *unseen], self._session
            self._until_ms, self._is_reported = now_ms + slack_ms, False
        elif now_ms >= self._until_ms:
            self._suspects = ()
        self._polled_ms, self._seen_fences = now_ms, {attempt.fence for attempt in running}
        self._leased = [attempt for attempt in running if not attempt.is_abandoned]
        self._session = session if self._leased else None
        if self._is_reported or not self._suspects:
            return False
        has_lost_session = self._paused_session not in (None, session)
        self._is_reported = has_lost_session or any(attempt.context.lost for attempt in self._suspects)
        return self._is_reported

    def is_suspect(self, id: bytes) -> bool:
        """Return whether a recent pause has interrupted this task."""
        return any(attempt.id == id for attempt in self._suspects)
