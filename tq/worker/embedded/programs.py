"""Returns a task to its queue if a signal to the host's process group, such as Ctrl-C, has hit one of its programs.

Only the main thread gets ``KeyboardInterrupt``, so a task that ignores the exit status would complete without its work.
An exit status proves nothing either, because many programs handle the signal. A *canary* process therefore joins the
group before a task's first program. It dies of the same signals, and any thread can ask whether it is still alive.

Rejected alternative: a SIGINT handler. It could run after the task has completed, and asyncio and trio would no longer
install their own.
"""

from __future__ import annotations

import os
import socket
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import Context
from functools import partial, wraps
from typing import Any, Final

from tq.attempt.logger import get_log
from tq.attempt.state import LAZY_INIT_LOCK
from tq.util.event_loop import current_loop_library
from tq.util.warn_once import OnceLogger
from tq.verdicts import Snooze
from tq.worker.context import CURRENT, AttemptContext

RETURN_DELAY_S: Final = 2  # The host gets this long to stop its worker, which would otherwise claim the task again.
ECHO_TIMEOUT_S: Final = 5
_once_log: Final = OnceLogger("tq.embedded")


class _Canary:
    """A process that echoes its input until a signal ends it. Creating it raises ``OSError``."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._socket, other_end = socket.socketpair()
        self._socket.settimeout(ECHO_TIMEOUT_S)
        self._is_closed = False
        with other_end:
            start = partial(subprocess.Popen, ["cat"], stdin=other_end.fileno(), stdout=other_end.fileno(), cwd="/")
            try:
                self._process = Context().run(start)  # The process must not count as the calling task's program.
            except OSError:
                self._socket.close()
                raise

    def was_signalled(self) -> bool:
        """Return whether a signal has arrived. A process with a pending signal cannot respond, even before it exits."""
        with self._lock:
            if self._is_closed:
                return False
            if self._process.poll() is not None:
                return True
            try:
                self._socket.send(b".", getattr(socket, "MSG_NOSIGNAL", 0))
                return not self._socket.recv(1024)
            except TimeoutError:  # The process is stopped.
                return False
            except ConnectionError:
                return True

    def close(self) -> None:
        with self._lock:
            self._is_closed = self._process.poll() is None  # An earlier signal must still be reported.
            self._process.kill()
            self._process.wait()
            self._socket.close()


class _Programs:
    """One attempt's programs that a signal may still hit, each with the canary that was alive at its start."""

    def __init__(self, context: AttemptContext) -> None:
        self._context = context
        self._canaries: dict[subprocess.Popen[Any], _Canary] = {}
        self._shielded: set[subprocess.Popen[Any]] = set()  # They may have left the group, or may ignore its signals.

    def add(self, program: subprocess.Popen[Any], canary: _Canary, *, is_shielded: bool) -> None:
        self._canaries[program] = canary
        if is_shielded:
            self._shielded.add(program)

    def __call__(self) -> None:
        """Raise ``Stopped`` if a signal may have hit a program. Without a ``wait`` call, a success is trusted."""
        for program, canary in list(self._canaries.items()):
            status = 0 if _has_succeeded_unnoticed(program) else program.returncode
            if status != 0:
                _stop_if_signalled(self._context, canary)
            if status is not None:
                self._remove(program)

    def before_wait(self, program: subprocess.Popen[Any], timeout: float | None) -> None:
        """Note whether a program has left the group, as ``timeout`` does. That is unknown once it has been reaped."""
        if program in self._canaries and program.returncode is None:
            with suppress(OSError):
                if timeout is None:
                    os.waitid(os.P_PID, program.pid, os.WEXITED | os.WNOWAIT)
                if os.getpgid(program.pid) != os.getpgrp():
                    self._shielded.add(program)

    def after_wait(self, program: subprocess.Popen[Any]) -> None:
        is_spared = program in self._shielded and program.returncode == 0
        if (canary := self._remove(program)) is not None and not is_spared:
            _stop_if_signalled(self._context, canary)

    def _remove(self, program: subprocess.Popen[Any]) -> _Canary | None:
        self._shielded.discard(program)
        return self._canaries.pop(program, None)


def _has_succeeded_unnoticed(program: subprocess.Popen[Any]) -> bool:
    """Return whether a program that the task neither reads nor waits for has exited with 0. It is not reaped."""
    if program.returncode is None and program.stdout is None:
        with suppress(OSError):
            end = os.waitid(os.P_PID, program.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
            return end is not None and (end.si_code, end.si_status) == (os.CLD_EXITED, 0)
    return False


def _stop_if_signalled(context: AttemptContext, canary: _Canary) -> None:
    if context.verdict is None and not context.cancelled and canary.was_signalled():
        get_log().warning("task will run again, because a signal hit its subprocess", id=context.id, type=context.type)
        context.stop_with(Snooze(RETURN_DELAY_S))


class _Watch:
    """The host's current canary."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._canary: _Canary | None = None

    def find_attempt(self) -> AttemptContext | None:
        context = CURRENT.get(None)
        return context if context is not None and context.channel is not None and os.getpid() == self._pid else None

    def get_canary(self) -> _Canary | None:
        with self._lock:
            if self._canary is not None and self._canary.was_signalled():
                self._canary.close()
                self._canary = None
            try:
                self._canary = self._canary or _Canary()
            except OSError as error:
                message = "tq: cannot start `cat`, so Ctrl-C can end a task's subprocess unnoticed: %s"
                _once_log.warn("canary", message, error)
            return self._canary

    def close(self) -> None:
        if self._canary is not None and os.getpid() == self._pid:
            self._canary.close()


@contextmanager
def watch_programs() -> Iterator[None]:
    """Watch the programs that tasks start with ``subprocess``, asyncio, trio or ``os.system`` during the block."""
    watch, popen = _Watch(), subprocess.Popen
    original_init, original_wait, original_system = popen.__init__, popen.wait, os.system

    @wraps(original_init)
    def init(self: subprocess.Popen[Any], *args: Any, **options: Any) -> None:
        has_own_group = options.get("start_new_session") or options.get("process_group") is not None
        context = None if has_own_group else watch.find_attempt()
        if context is not None and context.check_programs is not None:
            context.check_programs()  # This also forgets the programs that have ended.
        canary = None if context is None else watch.get_canary()
        original_init(self, *args, **options)
        if context is not None and canary is not None:
            with LAZY_INIT_LOCK:
                if not isinstance(programs := context.check_programs, _Programs):
                    programs = context.check_programs = _Programs(context)
            programs.add(self, canary, is_shielded=options.get("preexec_fn") is not None)

    @wraps(original_wait)
    def wait(self: subprocess.Popen[Any], timeout: float | None = None) -> int:
        context = None if current_loop_library() == "trio" else watch.find_attempt()  # trio itself calls this method.
        programs = None if context is None else context.check_programs
        if not isinstance(programs, _Programs):
            return original_wait(self, timeout)
        programs.before_wait(self, timeout)
        status = original_wait(self, timeout)
        programs.after_wait(self)
        return status

    @wraps(original_system)
    def system(command: Any) -> int:
        context = watch.find_attempt()
        canary = None if context is None else watch.get_canary()
        status = original_system(command)
        if context is not None and canary is not None:
            _stop_if_signalled(context, canary)
        return status

    replacements = [(popen, "__init__", init), (popen, "wait", wait), (os, "system", system)]
    originals = [getattr(owner, name) for owner, name, _replacement in replacements]
    for owner, name, replacement in replacements:
        setattr(owner, name, replacement)
    try:
        yield
    finally:
        for (owner, name, replacement), original in zip(replacements, originals, strict=True):
            if getattr(owner, name) is replacement:  # Otherwise a library has wrapped it since.
                setattr(owner, name, original)
        watch.close()
