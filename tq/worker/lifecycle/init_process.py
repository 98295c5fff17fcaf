"""A minimal init program, which a worker becomes if it starts as PID 1. It runs the real worker as its child.

PID 1 inherits every orphaned process in a container, and must collect their exit statuses. The worker cannot do that
itself, because it would also take the statuses that its tasks are waiting for. This file does not import tq.
"""

import os
import signal
import sys
from contextlib import suppress
from typing import Final

FORWARDED: Final = {signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2}
SIGNAL_EXIT_BASE: Final = 128
SWEEP_S: Final = 1.5  # The sweeper gives programs a second to exit.


def main(command: list[str]) -> int:
    """Run the command, forward signals to it, reap all processes, and return the command's exit code."""
    awaited = {*FORWARDED, signal.SIGCHLD}
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, {*awaited, signal.SIGTTOU})
    worker = os.fork()
    if not worker:
        # In a shared group, the worker would receive Ctrl-C twice, and a second signal skips the drain.
        os.setpgid(0, 0)
        with suppress(OSError):  # There is no terminal.
            os.tcsetpgrp(0, os.getpid())
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        os.execv(command[0], command)
    while True:
        number = signal.sigwait(awaited)
        if number in FORWARDED:
            os.kill(worker, number)
        while True:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if pid == worker:
                _wait_for_orphans()
                code = os.waitstatus_to_exitcode(status)
                return code if code >= 0 else SIGNAL_EXIT_BASE - code
            if not pid:
                break


def _wait_for_orphans() -> None:
    """Let the sweeper end the worker's subprocesses, because the kernel kills every process when PID 1 exits."""
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGALRM})
    signal.setitimer(signal.ITIMER_REAL, SWEEP_S)
    with suppress(ChildProcessError):  # No process is left.
        while os.waitpid(-1, os.WNOHANG)[0] or signal.sigwait({signal.SIGCHLD, signal.SIGALRM}) == signal.SIGCHLD:
            pass


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
