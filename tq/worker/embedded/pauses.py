"""Detects that an embedded worker has lost its tasks because its process was paused.

Neither sign suffices alone. A pause is harmless if the broker was paused too, or has waited for a debugger. A session
can also end without a pause.
"""

from __future__ import annotations

from collections.abc import Sequence

from tq.worker.context import AttemptContext


class PauseDetector:
    """Compares consecutive polls of one thread. Only ``is_suspect`` may be called from another thread."""

    def __init__(self) -> None:
        self._polled_ms = self._until_ms = 0
        self._session: bytes | None = None
        self._running: Sequence[AttemptContext] = ()
        self._paused_session: bytes | None = None
        self._suspects: Sequence[AttemptContext] = ()  # The attempts that were running when the latest pause began.
        self._is_reported = False

    def poll(self, now_ms: int, session: bytes | None, running: Sequence[AttemptContext], slack_ms: int) -> bool:
        """Return True once for each pause that has cost a task its lease.

        ``slack_ms`` is the shortest pause that can do so. It also limits the wait for the broker's response.
        """
        if self._running and now_ms - self._polled_ms >= slack_ms:
            self._suspects, self._paused_session = self._running, self._session
            self._until_ms, self._is_reported = now_ms + slack_ms, False
        elif now_ms >= self._until_ms:
            self._suspects = ()
        self._polled_ms, self._session, self._running = now_ms, session, running
        if self._is_reported or not self._suspects:
            return False
        self._is_reported = session != self._paused_session or any(context.lost for context in self._suspects)
        return self._is_reported

    def is_suspect(self, id: bytes) -> bool:
        """Return whether a recent pause has interrupted this task."""
        return any(context.id_bytes == id for context in self._suspects)
