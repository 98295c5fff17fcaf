"""Starts the worker's graceful shutdown on SIGTERM, in addition to whatever the host does with that signal.

A server ends its lifespan only after its open requests, and may be killed before that. SIGINT needs no such help,
because no SIGKILL follows it, and a program may catch ``KeyboardInterrupt`` and continue.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any, Self


class SigtermChain:
    """A context manager that calls ``shut_down`` on SIGTERM. Outside the main thread, it does nothing.

    If the host has no handler, the signal's default action is postponed until ``wait_until_stopped`` has returned.
    """

    def __init__(self, shut_down: Callable[[], None], wait_until_stopped: Callable[[], None]) -> None:
        self._shut_down = shut_down
        self._wait_until_stopped = wait_until_stopped
        self.previous: Any = signal.getsignal(signal.SIGTERM)
        self._pid = os.getpid()
        while (chain := _find_chain(self.previous)) is not None and not chain.has_worker:
            self.previous = chain.previous  # A chain from before a fork would not postpone the default action.
        self._is_active = True
        self._is_postponed = False

    def __enter__(self) -> Self:
        # None stands for a handler that was installed from C, which cannot be called.
        if _is_main_thread() and self.previous not in (None, signal.SIG_IGN):
            signal.signal(signal.SIGTERM, self._on_signal)
        return self

    def __exit__(self, *_error: object) -> None:
        self._is_active = False
        if _is_main_thread() and self._is_installed:
            signal.signal(signal.SIGTERM, self.previous)

    @property
    def has_worker(self) -> bool:
        return self._is_active and os.getpid() == self._pid

    @property
    def _is_installed(self) -> bool:
        return signal.getsignal(signal.SIGTERM) == self._on_signal

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        if has_worker := self.has_worker:
            self._shut_down()
        if callable(self.previous):
            self.previous(number, frame)
        elif not self._is_installed and _find_chain(signal.getsignal(number)) is None:
            return  # The host's later handler has called this one, and would not have run the default action.
        elif not has_worker:
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
            raise SystemExit(128 + number)  # The default action does not apply to PID 1.
        elif not self._is_postponed:
            self._is_postponed = True
            threading.Thread(target=self._signal_again, name="tq-sigterm", daemon=True).start()

    def _signal_again(self) -> None:
        self._wait_until_stopped()
        self._is_active = False
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)


def _find_chain(handler: object) -> SigtermChain | None:
    owner = getattr(handler, "__self__", None)
    return owner if isinstance(owner, SigtermChain) else None


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()
