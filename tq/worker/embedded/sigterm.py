"""Stops a worker or a map gracefully on SIGTERM, in addition to whatever the host does with that signal.

A server ends its lifespan only after its open requests, and may be killed before that. SIGINT needs no such help,
because no SIGKILL follows it, and a program may catch ``KeyboardInterrupt`` and continue.
"""

import os
import signal
import threading
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import Any, Final, Self

TERMINATED_STATUS: Final = 128 + signal.SIGTERM


class _Process:
    chains: Final[list[SigtermChain]] = []  # The entered chains, oldest first. A forked process inherits the list.
    terminating_pid = 0  # This process's ID, once the default action has been postponed.


class SigtermChain:
    """A context manager that calls ``shut_down`` on SIGTERM. Outside the main thread, it installs no handler.

    If the host has no handler, the signal's default action is postponed until ``wait_until_stopped`` of every chain
    has returned.
    """

    def __init__(self, shut_down: Callable[[], None], wait_until_stopped: Callable[[], object]) -> None:
        self.shut_down = shut_down
        self.wait_until_stopped = wait_until_stopped
        self._pid = os.getpid()
        self.previous: Any = _skip_ended_chains(signal.getsignal(signal.SIGTERM))

    def __enter__(self) -> Self:
        _Process.chains.append(self)
        # None stands for a handler that was installed from C, which cannot be called.
        if _is_main_thread() and self.previous not in (None, signal.SIG_IGN):
            signal.signal(signal.SIGTERM, self._on_signal)
        return self

    def __exit__(self, *_error: object) -> None:
        with suppress(ValueError):  # A postponed termination has ended all chains.
            _Process.chains.remove(self)
        if _is_main_thread() and self._is_installed:
            signal.signal(signal.SIGTERM, _skip_ended_chains(self.previous))

    @property
    def is_active(self) -> bool:
        return os.getpid() == self._pid and self in _Process.chains

    @property
    def _is_installed(self) -> bool:
        return signal.getsignal(signal.SIGTERM) == self._on_signal

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        if self.is_active:
            self.shut_down()
        if callable(self.previous):
            self.previous(number, frame)
        elif not self._is_installed and _find_chain(signal.getsignal(number)) is None:
            return  # The host's later handler has called this one, and would not have run the default action.
        elif not any(chain.is_active for chain in tuple(_Process.chains)):
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
            raise SystemExit(TERMINATED_STATUS)  # The default action does not apply to PID 1.
        elif not is_terminating():
            _Process.terminating_pid = os.getpid()
            threading.Thread(target=_signal_again, name="tq-sigterm", daemon=True).start()


def is_terminating() -> bool:
    """Return whether SIGTERM will end this process as soon as its chains have stopped."""
    return _Process.terminating_pid == os.getpid()


def _signal_again() -> None:
    chains = [chain for chain in tuple(_Process.chains) if chain.is_active]
    for chain in chains:
        chain.shut_down()  # The chains of other threads have no handler.
    for chain in chains:
        chain.wait_until_stopped()
    _Process.chains.clear()
    signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)


def _skip_ended_chains(handler: object) -> Any:
    while (chain := _find_chain(handler)) is not None and not chain.is_active:
        handler = chain.previous
    return handler


def _find_chain(handler: object) -> SigtermChain | None:
    owner = getattr(handler, "__self__", None)
    return owner if isinstance(owner, SigtermChain) else None


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()
