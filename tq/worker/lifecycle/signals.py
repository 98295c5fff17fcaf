"""SIGTERM, SIGINT and SIGHUP: the first drains, the second quits; and what ends a
process that a handler will not let end.

The handlers of signals run on the main thread between any two bytecodes, also within users' code that blocks the
event loop. They only leave word for the loop; and because the loop may never read it, the second one arms the last
resort: a thread that ends the process, whatever it is doing, unless it ends by itself before.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any, Final, Self

from tq.worker.lifecycle.watchdog import user_code_location
from tq.worker.log import get_log
from tq.worker.process_state import telemetry
from tq.worker.process_state.forks import SHUTDOWN_SIGNALS

TIMER_SIGNALS: Final = (signal.SIGALRM, signal.SIGVTALRM, signal.SIGPROF)


class ShutdownSignals:
    """``drain`` is called at the first signal and ``quit`` at each later one, as signal handlers are called.

    Handlers of tasks may leave a timer behind (``signal.alarm``), whose signal would end the process and all that
    runs there: it does nothing here. One that runs on the main thread may take our signals, too: ``are_taken`` tells,
    on any thread, and ``take_back`` undoes it.
    """

    def __init__(self, drain: Callable[[], None], quit: Callable[[], None]) -> None:
        self._drain = drain
        self._quit = quit
        self._count = 0
        self._previous_handlers: list[tuple[int, Any]] = []

    def __enter__(self) -> Self:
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
        return any(signal.getsignal(number) != self._on_signal for number in SHUTDOWN_SIGNALS)

    def reinstall(self) -> None:
        for number in SHUTDOWN_SIGNALS:
            signal.signal(number, self._on_signal)

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        if number == signal.SIGHUP and self._count:
            return  # the kernel and the shell both say that the terminal is closed; nobody is in a hurry
        self._count += 1
        if self._count == 1:
            self._drain()
        else:
            self._quit()


def _ignore_signal(_number: int, _frame: FrameType | None) -> None:
    """No SIG_IGN: programs that are started here would inherit that."""


class ExitTimer:
    """``arm`` it, and the process ends with ``code`` after ``wait_s`` unless it is disarmed."""

    def __init__(self, wait_s: float, end: Callable[[int], object] = os._exit) -> None:
        self._timeout_s = wait_s
        self._exit = end
        self._disarmed = threading.Event()
        self._is_armed = False

    def arm(self, code: int) -> None:
        """Safe in a signal handler. The first one counts."""
        if self._is_armed:
            return
        self._is_armed = True
        try:
            threading.Thread(target=self._wait_and_exit, args=(code,), name="tq-last-resort", daemon=True).start()
        except RuntimeError:  # the system gives us no more threads: then nobody would end it later
            self._exit(code)

    def exit_now(self, code: int) -> None:
        try:
            telemetry.flush()
        finally:
            self._exit(code)

    def disarm(self) -> None:
        self._disarmed.set()

    def _wait_and_exit(self, code: int) -> None:
        if not self._disarmed.wait(self._timeout_s):
            where = user_code_location(threading.main_thread().ident or 0)
            get_log().error("handlers or resources did not stop in time, forcing exit", code=code, **where)
            self.exit_now(code)
