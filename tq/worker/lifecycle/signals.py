"""Shutdown signal handling, and a timer that forces the process to exit when handlers prevent it.

The first SIGTERM, SIGINT or SIGHUP drains the worker, and the second stops it immediately.

Signal handlers run on the main thread between any two bytecodes, even inside user code that blocks the event loop. They
only schedule a call on the loop. Because a blocked loop never makes that call, the second signal also arms an
``ExitTimer``.
"""

import os
import signal
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any, Final, Self

from tq.attempt.forks import SHUTDOWN_SIGNALS
from tq.attempt.logger import get_log
from tq.system import Clock, RealClock
from tq.worker.lifecycle.watchdog import ACTION_TIMEOUT_S, run_with_time_limit, user_code_location
from tq.worker.process_state import telemetry

FORWARDING_MS_MAX: Final = 1_000
TIMER_SIGNALS: Final = (signal.SIGALRM, signal.SIGVTALRM, signal.SIGPROF)


class ShutdownSignals:
    """A context manager that calls ``drain`` on the first shutdown signal and ``quit`` on later ones.

    Both are called inside a signal handler. Timer signals are ignored, because a ``signal.alarm`` that a task left
    behind would otherwise terminate the whole worker. A task on the main thread can also replace the signal handlers.
    ``is_overridden`` detects that from any thread, and ``reinstall`` undoes it.
    """

    def __init__(self, drain: Callable[[], None], quit: Callable[[], None], clock: Clock | None = None) -> None:
        self._drain = drain
        self._quit = quit
        self._clock = clock or RealClock()
        self._count = 0
        self._terminated_ms: int | None = None  # When the first SIGTERM arrived.
        self._previous_handlers: list[tuple[int, Any]] = []

    def __enter__(self) -> Self:
        """Install the shutdown handlers, and ignore timer signals that would otherwise terminate the process."""
        self._previous_handlers = [(number, signal.signal(number, self._on_signal)) for number in SHUTDOWN_SIGNALS]
        for number in TIMER_SIGNALS:
            if signal.getsignal(number) == signal.SIG_DFL:
                self._previous_handlers.append((number, signal.signal(number, _ignore_signal)))
        return self

    def __exit__(self, *_error: object) -> None:
        for number, handler in self._previous_handlers:
            signal.signal(number, handler)

    @property
    def is_overridden(self) -> bool:
        """Whether other code, such as a task, has replaced the handler of a shutdown signal."""
        return any(signal.getsignal(number) != self._on_signal for number in SHUTDOWN_SIGNALS)

    def reinstall(self) -> None:
        """Install the shutdown signal handlers again, after a task has replaced them with its own."""
        for number in SHUTDOWN_SIGNALS:
            signal.signal(number, self._on_signal)

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        """Start a graceful shutdown on the first signal, and stop immediately on a later one."""
        if number == signal.SIGHUP and self._count:
            return  # Both the kernel and the shell send SIGHUP when a terminal closes, so a repeat is not urgent.
        if number == signal.SIGTERM:
            now_ms = self._clock.monotonic_ms()
            if self._terminated_ms is None:
                self._terminated_ms = now_ms
            elif now_ms - self._terminated_ms < FORWARDING_MS_MAX:
                # A supervisor has signalled every process, and a launcher such as `uv run` has forwarded its copy.
                return
        self._count += 1
        if self._count == 1:
            self._drain()
        else:
            self._quit()


def _ignore_signal(_number: int, _frame: FrameType | None) -> None:
    """Do nothing. ``SIG_IGN`` is not used because subprocesses would inherit it."""


class ExitTimer:
    """Terminates the process ``timeout_s`` seconds after ``arm`` is called, unless it is disarmed first."""

    def __init__(self, timeout_s: float, end: Callable[[int], object] = os._exit) -> None:
        """Create an unarmed timer. ``end`` is the function that terminates the process with an exit code."""
        self._timeout_s = timeout_s
        self._exit = end
        self._disarmed = threading.Event()
        self._is_armed = False

    def arm(self, code: int) -> None:
        """Start the timer with this exit code. Only the first call has an effect. Safe to call in a signal handler."""
        if self._is_armed:
            return
        self._is_armed = True
        try:
            threading.Thread(target=self._wait_and_exit, args=(code,), name="tq-last-resort", daemon=True).start()
        except RuntimeError:  # No thread is available to exit later, so exit now.
            self._exit(code)

    def exit_now(self, code: int) -> None:
        """Flush telemetry and terminate the process."""
        try:
            run_with_time_limit(telemetry.flush, telemetry.FLUSH_MS / 1000 + ACTION_TIMEOUT_S)
        finally:
            self._exit(code)

    def disarm(self) -> None:
        self._disarmed.set()

    def _wait_and_exit(self, code: int) -> None:
        if not self._disarmed.wait(self._timeout_s):
            location = user_code_location(threading.main_thread().ident or 0)
            event = "handlers or resources did not stop in time, forcing exit"
            run_with_time_limit(lambda: get_log().error(event, code=code, **location))
            self.exit_now(code)
