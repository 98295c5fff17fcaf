"""Wraps the functions that start and wait for programs, so that each program is attributed to the calling attempt.

asyncio and trio use ``subprocess`` too. A job in a ``ThreadPoolExecutor`` acts for the attempt that has submitted it. A
plain thread acts for no attempt, because it may serve many.
"""

import os
import shlex
import subprocess
import sys
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial, wraps
from typing import Any, Final

from tq.attempt.state import LAZY_INIT_LOCK
from tq.attempt.timed_try import TIMED_TRY, TimedTry
from tq.runtime.environment import read_inherited_environment
from tq.util.event_loop import current_loop_library
from tq.worker.context import CURRENT, AttemptContext
from tq.worker.programs import marks
from tq.worker.programs.attempt_programs import AttemptPrograms, Program, stop_unless_unwinding
from tq.worker.programs.witness_client import WitnessClient

ENV_POSITION: Final = 10  # Among the arguments of `Popen`.
ARGUMENT_BYTES_MAX: Final = 128 * 1024  # The limit of Linux for one argument of a program.
_JOB: Final[ContextVar[tuple[AttemptContext, bool] | None]] = ContextVar("tq_job", default=None)
"""The attempt that has submitted the running job of a thread pool, and whether the submitter was already stopped."""


@contextmanager
def track_programs(*, is_child: bool = False) -> Iterator[None]:
    """Track the programs that tasks start during the block. ``is_child`` is true in a worker's child process."""
    tracker, popen = _Tracker(is_child=is_child), subprocess.Popen
    tracker.replace(popen, "__init__", tracker.wrap_init)
    tracker.replace(popen, "wait", tracker.wrap_wait)
    tracker.replace(popen, "poll", tracker.wrap_poll)
    tracker.replace(os, "system", tracker.wrap_system)
    tracker.replace(ThreadPoolExecutor, "submit", tracker.wrap_submit)
    try:
        yield
    finally:
        tracker.close()


class _Tracker:
    def __init__(self, *, is_child: bool) -> None:
        self._pid: int | None = os.getpid()
        self._is_child = is_child
        self._witness = WitnessClient()
        self._changes: dict[tuple[object, str], tuple[object, object]] = {}  # The original and its replacement.

    def replace(self, owner: object, name: str, wrap: Callable[[Any], Any]) -> None:
        if (owner, name) not in self._changes:
            original = getattr(owner, name)
            self._changes[owner, name] = original, (replacement := wraps(original)(wrap(original)))
            setattr(owner, name, replacement)

    def close(self) -> None:
        for (owner, name), (original, replacement) in list(self._changes.items()):
            if getattr(owner, name) is replacement:  # Otherwise a library has wrapped it since.
                setattr(owner, name, original)
        if os.getpid() == self._pid:
            self._pid = None
            self._witness.close()

    def _find_attempt(self) -> AttemptContext | None:
        context = CURRENT.get(None)
        if context is None and (job := _JOB.get()) is not None:
            context = job[0]
        return context if context is not None and context.channel is not None and os.getpid() == self._pid else None

    def _prepare_start(self) -> AttemptPrograms | None:
        """Return the programs of the calling attempt. Raises ``Stopped`` in a pool's job that predates its stop."""
        if (context := self._find_attempt()) is None:
            return None
        if _is_stopped(context) and _JOB.get() == (context, False):
            stop_unless_unwinding()
        with LAZY_INIT_LOCK:
            if not isinstance(programs := context.check_programs, AttemptPrograms):
                programs = context.check_programs = AttemptPrograms(context, self._witness, is_child=self._is_child)
            if current_loop_library() == "asyncio":  # Other workers need not import it.
                self.replace(sys.modules["asyncio.subprocess"].Process, "wait", self.wrap_asyncio_wait)
        return programs

    def _find_program(self, popen: subprocess.Popen[Any]) -> tuple[AttemptPrograms, Program] | None:
        context = self._find_attempt()
        programs = None if context is None else context.check_programs
        if isinstance(programs, AttemptPrograms) and (program := programs.find(popen)) is not None:
            return programs, program
        return None

    def _note_exit_on_loop(self, pid: int) -> None:
        context = self._find_attempt()
        if context is not None and isinstance(programs := context.check_programs, AttemptPrograms):
            programs.forget_if_unharmed(pid)

    def wrap_asyncio_wait(self, original: Callable[[Any], Awaitable[int]]) -> Callable[[Any], Awaitable[int]]:
        async def wait(process: Any) -> int:
            status = await original(process)
            self._note_exit_on_loop(process.pid)
            return status

        return wait

    def wrap_init(self, original: Callable[..., None]) -> Callable[..., None]:
        def init(popen: subprocess.Popen[Any], /, *args: Any, **options: Any) -> None:
            programs = None if options.get("start_new_session") else self._prepare_start()
            if programs is None:
                original(popen, *args, **options)
                return
            is_shielded = options.get("process_group") is not None or options.get("preexec_fn") is not None
            program = programs.begin(is_shielded=is_shielded)
            if len(args) <= ENV_POSITION:
                environ = options.get("env")
                environ = read_inherited_environment() if environ is None else environ
                options["env"] = {**environ, marks.VARIABLE: program.mark}
            try:
                original(popen, *args, **options)
            except BaseException:
                programs.forget(program)
                raise
            programs.on_started(program, popen)

        return init

    def wrap_wait(self, original: Callable[..., int]) -> Callable[..., int]:
        def wait(popen: subprocess.Popen[Any], timeout: float | None = None) -> int:
            found = None if current_loop_library() == "trio" else self._find_program(popen)  # trio calls this itself.
            if found is None:
                status = original(popen, timeout)
                self._note_exit_on_loop(popen.pid)
                return status
            programs, program = found
            program.is_shielded |= _has_left_group(popen, waits=timeout is None)
            status = original(popen, timeout)
            programs.on_exited(program, status)
            return status

        return wait

    def wrap_poll(self, original: Callable[..., int | None]) -> Callable[..., int | None]:
        def poll(popen: subprocess.Popen[Any]) -> int | None:
            status = original(popen)
            if status is not None and current_loop_library():
                self._note_exit_on_loop(popen.pid)
            elif status is not None and (found := self._find_program(popen)):
                programs, program = found
                if status != 0 or program.is_cut_short:  # It may have succeeded long before a signal.
                    programs.on_exited(program, status)
            return status

        return poll

    def wrap_system(self, original: Callable[[Any], int]) -> Callable[[Any], int]:
        def system(command: Any) -> int:
            if (programs := self._prepare_start()) is None:
                return original(command)
            text, program = os.fsdecode(command), programs.begin()
            # The system reports only the environment with which a program has started, so the shell replaces itself.
            export = shlex.join(["export", f"{marks.VARIABLE}={program.mark}"])
            script = f"{export}; exec /bin/sh -c {shlex.quote(text)} sh"
            # Quoting can make a command too long. Only the shell's children then have the mark.
            status = original(script if len(os.fsencode(script)) < ARGUMENT_BYTES_MAX else f"{export}; {text}")
            programs.on_exited(program, status)
            return status

        return system

    def wrap_submit(self, original: Callable[..., Future[Any]]) -> Callable[..., Future[Any]]:
        def submit(pool: ThreadPoolExecutor, function: Any, /, *args: Any, **kwargs: Any) -> Future[Any]:
            if (context := self._find_attempt()) is not None and not _pickles_jobs(pool):
                function = partial(_run_job, (context, _is_stopped(context)), TIMED_TRY.get(), function)
            return original(pool, function, *args, **kwargs)

        return submit


def _is_stopped(context: AttemptContext) -> bool:
    """Return whether the attempt is stopped, or the calling step has timed out."""
    timed_try = TIMED_TRY.get()
    return context.cancelled or context.verdict is not None or (timed_try is not None and timed_try.has_expired)


def _run_job(
    job: tuple[AttemptContext, bool],
    timed_try: TimedTry | None,
    function: Callable[..., Any],
    /,
    *args: Any,
    **kwargs: Any,
) -> Any:
    with _JOB.set(job), TIMED_TRY.set(timed_try):
        return function(*args, **kwargs)


def _pickles_jobs(pool: ThreadPoolExecutor) -> bool:
    module = sys.modules.get("concurrent.futures.interpreter")
    return module is not None and isinstance(pool, module.InterpreterPoolExecutor)


def _has_left_group(popen: subprocess.Popen[Any], *, waits: bool) -> bool:
    """Return whether a program has left the group, as ``timeout`` does. That is unknown once it has been reaped."""
    if popen.returncode is None:
        with suppress(OSError):
            if waits:
                os.waitid(os.P_PID, popen.pid, os.WEXITED | os.WNOWAIT)
            return os.getpgid(popen.pid) != os.getpgrp()
    return False
