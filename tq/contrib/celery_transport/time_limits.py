"""Enforces Celery's time limits without its pool.

The soft limit raises in the task, and the hard limit ends the process.
"""

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from celery.exceptions import SoftTimeLimitExceeded

from tq.worker.logs.capture import interrupt


class TimeLimits:
    """A context manager that limits the run time of a task in the main thread.

    Args:
        soft: The soft limit in seconds, or None.
        hard: The hard limit in seconds, or None.
        end: Exits the process at the hard limit. It is called in another thread.
    """

    def __init__(self, soft: float | None, hard: float | None, end: Callable[[TimeLimits], None]) -> None:
        self._soft_s = soft
        self._hard_s = hard
        self._on_hard_limit = end
        self._finished = threading.Event()
        self._outcome_lock = threading.Lock()  # Taken by whichever comes first: the task's end or the hard limit.
        self._pause_s: float | None = None  # Once `task_paused` is used: the longest time to pause the task's thread.
        self._resumed = threading.Event()  # Set when that pause may end.
        self._previous_handler: Any = None

    def __enter__(self) -> None:
        if self._soft_s or self._hard_s:
            self._previous_handler = signal.signal(signal.SIGUSR1, self._interrupt)  # as in Celery's pool
            threading.Thread(target=self._watch, daemon=True).start()

    def __exit__(self, *error: object) -> None:
        """Stop enforcing the limits, and restore the previous signal handler."""
        self._finished.set()
        # The watching thread takes this lock when the hard limit fires, and then exits the process. If that has already
        # begun, block here, so that the task does not also report an outcome.
        self._outcome_lock.acquire()
        if self._soft_s or self._hard_s:
            signal.signal(signal.SIGUSR1, self._previous_handler)

    @contextmanager
    def task_paused(self, seconds_max: float) -> Iterator[None]:
        """Pause the task's thread during the block, by making it wait in a signal handler.

        The pause lasts at most ``seconds_max``, because the task may hold a lock that the block needs.
        """
        # With this set, the SIGUSR1 handler waits for `_resumed` instead of raising the soft limit's exception.
        self._pause_s = seconds_max
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1)
        try:
            yield
        finally:
            self._resumed.set()

    def _watch(self) -> None:
        """Wait for the task to finish. Interrupt it at the soft limit, and exit the process at the hard limit."""
        waited = 0.0
        if self._soft_s and not (self._hard_s and self._hard_s <= self._soft_s):
            if self._finished.wait(self._soft_s):
                return
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1)
            waited = self._soft_s
        if (
            self._hard_s
            and not self._finished.wait(self._hard_s - waited)
            and self._outcome_lock.acquire(blocking=False)
        ):
            self._on_hard_limit(self)

    def _interrupt(self, _number: int, _frame: object) -> None:
        """Handle SIGUSR1 in the task's thread, which normally raises ``SoftTimeLimitExceeded`` in the task.

        ``task_paused`` sends the same signal to keep the task from doing more work, and sets ``_pause_s`` first. The
        handler then blocks until the pause ends, but for at most ``_pause_s`` seconds.
        """
        if self._pause_s is not None:
            self._resumed.wait(self._pause_s)
        elif not self._finished.is_set():
            interrupt(SoftTimeLimitExceeded())
