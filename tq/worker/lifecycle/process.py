"""The operating system process of a worker: how it starts, restarts and exits."""

import os
import sys
from functools import partial
from typing import Final, NoReturn

from tq.attempt.logger import get_log
from tq.worker.lifecycle import init_process, reload
from tq.worker.lifecycle.interpreter import keep_through_exec, original_command, original_environ
from tq.worker.lifecycle.roster import Roster, Status
from tq.worker.lifecycle.subprocess_guard import SubprocessGuard, sweep_after_restart
from tq.worker.lifecycle.watchdog import run_with_time_limit

EXIT_OK: Final = 0
EXIT_FAILED: Final = 1
EXIT_INTERRUPTED: Final = 130
RESTART: Final = -1  # Not an exit code. It asks the caller to run the program again.
REPLACEMENT_EXIT_S: Final = 30.0  # How long a replacement may take to exit after its drain.


def become_init_if_needed() -> None:
    """As PID 1, replace this program with an init program that runs the same command line."""
    if os.getpid() == 1:
        _flush_output()
        command = [sys.executable, "-P", "-S", init_process.__file__, *original_command()]
        os.execve(sys.executable, command, original_environ(os.environ))


class WorkerProcess:
    """The state that outlives one run of a worker. Create it before loading the app."""

    def __init__(self, drain_s: float) -> None:
        sweep_after_restart()
        self.guard = SubprocessGuard()
        self.roster = Roster.open()
        self._drain_s = drain_s
        self._directory = os.getcwd()
        self._environ = dict(os.environ)  # The app's own changes, as from a `.env` file, must not affect a restart.

    @property
    def is_part_of_restart(self) -> bool:
        """Whether this program is the result of a restart, or has decided to restart."""
        return self.roster.is_inherited or reload.HAS_REGISTERED_VARIABLE in os.environ

    def prepare_exit(self, code: int) -> None:
        """Shut down the worker's other processes. If a replacement has failed, the original decides what follows."""
        if code != EXIT_FAILED:
            self.roster.publish(Status.STOPPING)
        if code != EXIT_INTERRUPTED:  # Otherwise the replacements quit as soon as this process has exited.
            self.roster.stop_replacements(self._drain_s + REPLACEMENT_EXIT_S)

    def end(self, code: int) -> NoReturn:
        """Exit without waiting for threads, or restart if ``code`` is ``RESTART``. Any thread may call this."""
        try:
            if code == RESTART:
                code = EXIT_FAILED
                self._restart()
            self.prepare_exit(code)
        finally:
            os._exit(code)

    def _restart(self) -> None:
        """Run the program again. Return only if that fails."""
        try:
            _flush_output()
            if self.roster.is_replacement:  # The original starts another one if necessary.
                os._exit(EXIT_OK)
            self.roster.cancel_start()
            self.roster.publish(Status.STARTING)
            environ = self._environ | keep_through_exec([self.guard.pipe, *self.roster.descriptors_for_restart()])
            if reload.HAS_REGISTERED_VARIABLE in os.environ:
                environ[reload.HAS_REGISTERED_VARIABLE] = "1"
            reload.restart_process(self._directory, environ | self.guard.variables_for_restart())
        except Exception as error:  # noqa: BLE001 - the caller exits, so that the supervisor takes over
            run_with_time_limit(partial(get_log().error, "worker could not restart, exiting", error=repr(error)))


def _flush_output() -> None:
    for stream in (sys.stdout, sys.stderr):
        if stream is not None and not getattr(stream, "closed", False):
            run_with_time_limit(stream.flush)
