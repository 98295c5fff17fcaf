"""Connects a step's ``timeout`` with the programs that its try has started (``tq/worker/programs``)."""

import itertools
import threading
from collections.abc import Callable
from contextvars import ContextVar
from typing import Final

from tq.system import RealClock
from tq.util.interrupt_safe import Event, new_lock

TIMER_DELAY_MS: Final = 50  # The event loop should cancel a coroutine before the coroutine sees its program exit.
TIMED_TRY: Final[ContextVar[TimedTry | None]] = ContextVar("tq_timed_try", default=None)
_CLOCK: Final = RealClock()
_NUMBERS: Final = itertools.count(1)


class TimedTry:
    """One try of a step that has a ``timeout``.

    The caller of a ``def`` step calls ``expire``. A coroutine's try expires by itself after ``timeout_ms`` instead,
    because the coroutine may be waiting for its program in a way that no cancellation interrupts.

    Attributes:
        has_cut_short: Whether the timeout has ended a program.
    """

    def __init__(self, timeout_ms: int | None = None) -> None:
        self.number = next(_NUMBERS)
        self.has_cut_short = False
        self._due_ms = None if timeout_ms is None else _CLOCK.monotonic_ms() + timeout_ms
        self._has_expired = False
        self._end_programs: Callable[[], None] | None = None
        self._timer: threading.Thread | None = None
        self._closed = Event()
        self._lock = new_lock()

    @property
    def has_expired(self) -> bool:
        with self._lock:
            return self._is_due()

    @property
    def is_ending_programs(self) -> bool:
        """Whether the programs of a closed try may still be running although it has expired."""
        return self._has_expired and self._timer is not None and self._timer.is_alive()

    def on_expiry(self, end_programs: Callable[[], None]) -> None:
        """Register the function that ends the try's programs, and that returns when they have exited."""
        with self._lock:
            self._end_programs = end_programs
            if self._due_ms is not None and self._timer is None:
                delay_s = max(0, self._due_ms + TIMER_DELAY_MS - _CLOCK.monotonic_ms()) / 1000
                timer = threading.Thread(target=self._expire_after, args=[delay_s], name="tq-programs", daemon=True)
                timer.start()
                self._timer = timer

    def expire(self) -> None:
        """End the try's programs, and wait until they have exited."""
        self._has_expired = True
        if self._end_programs is not None:
            self._end_programs()

    def close(self) -> None:
        """Note that the coroutine has ended. Its programs keep running unless the try has already expired."""
        with self._lock:
            self._has_expired, self._due_ms = self._is_due(), None
        self._closed.set()

    def _is_due(self) -> bool:
        return self._has_expired or (self._due_ms is not None and _CLOCK.monotonic_ms() >= self._due_ms)

    def _expire_after(self, delay_s: float) -> None:
        self._closed.wait(min(delay_s, threading.TIMEOUT_MAX))
        if self.has_expired:
            self.expire()
