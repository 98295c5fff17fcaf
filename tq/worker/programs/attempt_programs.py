"""Ends the programs of a stopped attempt, and keeps a handler from mistaking an ended program for a finished one."""

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final

import attrs
lazy import psutil

from tq.attempt.logger import get_log
from tq.attempt.outcomes import GroupSignalled
from tq.attempt.timed_try import TIMED_TRY, TimedTry
from tq.system import RealClock
from tq.util.interrupt_safe import Event
from tq.util.running_task import CURRENT_STEP
from tq.verdicts import Snooze, Stopped
from tq.worker.context import AttemptContext
from tq.worker.lifecycle.sweeper import KILL_POLLS, POLL_S, TERMINATE_POLLS, send_signal
from tq.worker.programs import marks
from tq.worker.programs.witness import OUTSIDE_SENDER, UNKNOWN_SENDER
from tq.worker.programs.witness_client import WitnessClient

CLEANUP_S: Final = 1.0  # How long a handler may use its programs after a cancellation or a drain.
RETURN_DELAY_S: Final = 2  # A host gets this long to stop its worker, which would otherwise claim the task again.
DRAIN_NOTICE_MS: Final = 3_000  # How long a child process waits to learn that a signal has reached its worker too.
OWN_SIGNAL: Final = (
    "a signal to the worker's process group ended a subprocess, and its sender may have been one of the task's own "
    "programs. Start a script that runs `kill 0` with `start_new_session=True`."
)
_CLOCK: Final = RealClock()
_ending: Final[dict[threading.Thread, AttemptPrograms]] = {}


@attrs.define(eq=False)
class Program:
    """A program whose end the handler has not seen yet.

    Attributes:
        signal_count: The witness's count at the program's start.
        step: The step that has started the program, or None.
        timed_try: The try whose timeout ends the program, or None.
        is_shielded: Whether the program may have left the process group, or may ignore its signals.
        is_cut_short: Whether tq has ended the program.
    """

    mark: str
    signal_count: int
    step: object
    timed_try: TimedTry | None
    is_shielded: bool = False
    is_cut_short: bool = False
    popen: subprocess.Popen[Any] | None = None  # `os.system` has none.

    @property
    def stops_caller(self) -> bool:
        """Whether the caller must not continue. A step's timeout stops only that try, and not the attempt."""
        has_timed_out = self.timed_try is not None and self.timed_try.has_cut_short
        return self.is_cut_short and (not has_timed_out or TIMED_TRY.get() is self.timed_try)


class AttemptPrograms:
    """The programs of one attempt. Calling the object raises ``Stopped`` if one of them was ended from outside."""

    def __init__(self, context: AttemptContext, witness: WitnessClient, *, is_child: bool) -> None:
        self.context = context
        self._witness = witness
        self._is_child = is_child
        self._programs: list[Program] = []
        self._own_senders: set[int] = set()  # The programs that have signalled their own group, as with `kill 0`.
        self._is_stopped = False
        self._has_handler_ended = Event()
        self.has_cut_short = False

    def begin(self, *, is_shielded: bool = False) -> Program:
        """Prepare for a new program."""
        self._check_signals()  # This also forgets the programs that have exited.
        for earlier in list(_ending.values()):  # An earlier attempt's programs may still be ignoring SIGTERM.
            if earlier.context.id == self.context.id and earlier.context.fence != self.context.fence:
                kill_programs(earlier.context)
        signal_count = self._witness.start_counting()
        mark, timed_try = self._current_mark, TIMED_TRY.get()
        if timed_try is None or timed_try.has_expired or isinstance(sys.exception(), Stopped):
            timed_try = None  # The timeout must not end the step's own cleanup.
        else:
            mark = marks.add_try(mark, timed_try.number)
            timed_try.on_expiry(partial(self._end_try, timed_try))
        program = Program(mark, signal_count, CURRENT_STEP.get(), timed_try, is_shielded)
        self._programs.append(program)
        return program

    @property
    def _current_mark(self) -> str:
        return marks.mark_of(self.context, is_cleanup=self._is_stopped or self.context.cancelled)

    def on_started(self, program: Program, popen: subprocess.Popen[Any]) -> None:
        program.popen = popen
        marks.remember(popen.pid, program.mark)
        # The attempt or the try may have been stopped before the program could be found.
        if marks.without_try(program.mark) != self._current_mark:
            self._end_in_thread(program.mark, 0)
        elif program.timed_try is not None and program.timed_try.has_expired:
            self._end_try(program.timed_try)

    def find(self, popen: subprocess.Popen[Any]) -> Program | None:
        return next((each for each in list(self._programs) if each.popen is popen), None)

    def forget(self, program: Program) -> None:
        with suppress(ValueError):
            self._programs.remove(program)

    def forget_if_unharmed(self, pid: int) -> None:
        """Forget an exited program, so that a later signal is not taken for the cause of its failure."""
        for program in [each for each in list(self._programs) if each.popen is not None and each.popen.pid == pid]:
            if not program.is_cut_short and program.signal_count == self._witness.count_signals():
                self.forget(program)

    def on_exited(self, program: Program, status: int) -> None:
        """Raise ``Stopped`` if the handler must not continue after this exit."""
        self.forget(program)
        if program.stops_caller:
            stop_unless_unwinding()
        elif not program.is_cut_short and (status != 0 or not program.is_shielded):
            self._stop_if_signalled([program])

    def __call__(self) -> None:
        step = CURRENT_STEP.get()
        if any(each.stops_caller and each.step is step for each in list(self._programs)):
            stop_unless_unwinding()
        self._check_signals()

    def _check_signals(self) -> None:
        """Stop the attempt if a signal may have hit a program. A success is trusted unless it ends a stream."""
        suspects = []
        for program in list(self._programs):
            if (popen := program.popen) is not None and not program.is_cut_short:
                status = _peek_status(popen)
                if status is not None:  # Python closes its pipes and reaps it only when nothing refers to it.
                    self.forget(program)
                if status != 0 or (popen.returncode is None and popen.stdout is not None):
                    suspects.append(program)
        signal_count = self._witness.count_signals() if suspects else 0  # A query for each program would be slow.
        if hit := [program for program in suspects if program.signal_count != signal_count]:
            self._stop_if_signalled(hit)

    def _stop_if_signalled(self, suspects: list[Program]) -> None:
        context = self.context
        if context.verdict is not None or context.cancelled:
            return
        if not (senders := self._witness.list_senders(min(program.signal_count for program in suspects))):
            return
        programs = [*suspects, *self._programs]
        self._own_senders.update(each.popen.pid for each in programs if each.popen and each.popen.pid in senders)
        if self._own_senders.issuperset(senders):  # Every further attempt would send the signal again.
            return
        is_from_outside = all(map(_is_outsider, set(senders) - self._own_senders))
        if self._is_child and not self._wait_for_drain():
            for program in suspects:
                program.signal_count = self._witness.count_signals()
            return
        self.stop(is_urgent=True)
        if not is_from_outside:  # The task may send it in every attempt, so this one has to count.
            context.stop_with(GroupSignalled(RETURN_DELAY_S, OWN_SIGNAL))
        get_log().warning("task will run again, because a signal hit its subprocess", id=context.id, type=context.type)
        context.stop_with(Snooze(RETURN_DELAY_S))

    def _wait_for_drain(self) -> bool:
        """Return whether the worker shuts down. A child's own group also receives a shell script's ``kill 0``."""
        until_ms = _CLOCK.monotonic_ms() + DRAIN_NOTICE_MS
        while not self.context.draining and _CLOCK.monotonic_ms() < until_ms:
            Event().wait(POLL_S)
        return self.context.draining

    # ---- ending the programs ---------------------------------------------------------------------------

    def stop(self, *, is_urgent: bool) -> None:
        """Start to end the current programs. Later ones belong to the handler's cleanup, and end after the handler."""
        if not self._is_stopped:
            self._is_stopped = True
            self._end_in_thread(marks.mark_of(self.context), 0 if is_urgent else CLEANUP_S)

    def on_handler_ended(self, *, waits: bool) -> None:
        """End all programs if the attempt was stopped. With ``waits``, return only when they have exited."""
        if self._is_stopped or self.context.cancelled:
            self._has_handler_ended.set()
            self.stop(is_urgent=True)
            self._end_in_thread(marks.mark_of(self.context, is_cleanup=True), 0)
            for thread, programs in list(_ending.items()) if waits else ():
                if programs is self and thread.is_alive():
                    thread.join()
        elif self.context.step_log is None:  # Otherwise a step may still be running.
            self._programs.clear()  # The context is part of a reference cycle, which would keep their pipes open.

    def _end_try(self, timed_try: TimedTry) -> None:
        with self._reporting_errors():
            self._end([marks.add_try(mark, timed_try.number) for mark in marks.list_marks(self.context)], timed_try)

    @contextmanager
    def _reporting_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:  # No descriptor is free to read /proc.
            get_log().warning("cannot end a task's subprocesses", id=self.context.id, error=str(error))

    def _end_in_thread(self, mark: str, delay_s: float) -> None:
        selected = [mark]

        def end() -> None:
            try:
                with self._reporting_errors():
                    marks.find_programs(selected)  # A handler that kills a shell would hide the shell's children.
                    self._has_handler_ended.wait(delay_s)
                    self._end(selected)
            finally:
                del _ending[thread]

        thread = threading.Thread(target=end, name="tq-programs", daemon=True)
        _ending[thread] = self
        try:
            thread.start()
        except RuntimeError:  # The process has run out of threads, and the caller must not wait.
            del _ending[thread]
            self.send_signal(marks.find_programs(selected), signal.SIGKILL)

    def _end(self, selected: list[str], timed_try: TimedTry | None = None) -> None:
        signalled: set[int] = set()
        for poll in range(TERMINATE_POLLS + KILL_POLLS):
            if not (running := marks.find_programs(selected)):
                return
            if poll == 0:
                hint = "to keep a program running, start it with `start_new_session=True`."
                event = f"ending the subprocesses of a {'stopped task' if timed_try is None else 'timed-out step'}"
                get_log().info(event, id=self.context.id, pids=sorted(running), hint=hint)
            if poll < TERMINATE_POLLS:
                self.send_signal(running - signalled, signal.SIGTERM, timed_try)
            else:
                self.send_signal(running, signal.SIGKILL, timed_try)
            signalled |= running
            Event().wait(POLL_S)

    def send_signal(self, pids: set[int], number: int, timed_try: TimedTry | None = None) -> None:
        if pids:
            (timed_try or self).has_cut_short = True
            hit = {mark for pid, mark in marks.read_marks().items() if pid in pids}
            for program in list(self._programs):
                program.is_cut_short |= program.mark in hit
            send_signal(pids, number)


def stop_programs(context: AttemptContext, *, is_urgent: bool) -> None:
    """End a stopped attempt's programs: immediately if its retry may already be due, or else after ``CLEANUP_S``."""
    if isinstance(programs := context.check_programs, AttemptPrograms):
        programs.stop(is_urgent=is_urgent)


def kill_programs(context: AttemptContext) -> None:
    """Kill a stopped attempt's programs, even if its handler runs in a child process."""
    pids = marks.find_programs(marks.list_marks(context))
    if isinstance(programs := context.check_programs, AttemptPrograms):
        programs.send_signal(pids, signal.SIGKILL)
    else:
        send_signal(pids, signal.SIGKILL)


def finish_programs(context: AttemptContext, *, waits: bool) -> bool:
    """Note that an attempt's handler has ended, and return whether tq has ended any of its programs."""
    if not isinstance(programs := context.check_programs, AttemptPrograms):
        return False
    programs.on_handler_ended(waits=waits)
    return programs.has_cut_short


def stop_unless_unwinding() -> None:
    """Raise ``Stopped``, unless that would skip the rest of the cleanup after an interrupt or a cancellation."""
    if isinstance(sys.exception(), Exception | None):
        raise Stopped


def _is_outsider(sender: int) -> bool:
    """Return whether a signal's sender cannot be a program that has signalled its own group, as with ``kill 0``."""
    if sender in (OUTSIDE_SENDER, UNKNOWN_SENDER):
        return sender == OUTSIDE_SENDER
    try:
        return os.getpgid(sender) != os.getpgrp() or any(each.pid == sender for each in psutil.Process().parents())
    except OSError, psutil.Error:  # The sender has exited.
        return False


def _peek_status(popen: subprocess.Popen[Any]) -> int | None:
    """Return a program's exit status or signal without reaping it, or None if it is running."""
    if popen.returncode is None:
        with suppress(OSError):
            end = os.waitid(os.P_PID, popen.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
            return None if end is None else end.si_status
    return popen.returncode
