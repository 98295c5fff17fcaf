"""Ends the subprocesses that a worker's tasks have left running, so that none runs alongside a task's next attempt.

A worker calls ``sweep`` after a restart. A killed worker cannot, so this file also runs as a separate program that
waits for the worker's death (``subprocess_guard.py``). To stay small, it does not import tq, and imports psutil late.
"""

import json
import os
import signal
import sys
import threading
from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Final, NamedTuple

lazy import psutil

MARK_VARIABLE: Final = "TQ_WORKER_PID"  # Identifies the subprocesses of a worker that does not lead its process group.
POLL_S: Final = 0.05
TERMINATE_POLLS: Final = 20
KILL_POLLS: Final = 20
EXIT_POLLS: Final = 200


class Scope(NamedTuple):
    """Identifies a worker's subprocesses. One that has its own process group or session is detached.

    Attributes:
        spared: The processes that were in the worker's group before any task ran, such as the rest of a pipeline.
        child_groups: The groups that the worker's child processes lead.
        survivors: The programs of earlier tasks and of resources, which are spared together with their descendants.
    """

    worker_pid: int
    worker_group: int
    spared: list[int]
    child_groups: list[int]
    survivors: Collection[int] = ()

    def encode(self) -> str:
        """Return the scope as JSON. After an upgrade and a restart, the sweeper may predate ``survivors``."""
        return json.dumps(self if self.survivors else self[:-1])


def list_members(groups: Collection[int]) -> dict[int, int]:
    """Return the group of each process that is in one of these process groups."""
    members = {}
    for pid in filter(None, psutil.pids()):
        with suppress(OSError):  # The process has exited.
            if (group := os.getpgid(pid)) in groups:
                members[pid] = group
    return members


def find_running(scope: Scope) -> set[int]:
    """Return the subprocesses that have not exited."""
    members = list_members({scope.worker_group, *scope.child_groups})
    return {pid for pid in members if _is_subprocess(pid, members, scope) and is_running(pid)}


def send_signal(pids: Iterable[int], number: int) -> None:
    for pid in sorted(pids):  # A script normally has a lower ID than its commands, and must not see them fail.
        with suppress(OSError):  # The process has exited, or belongs to another user.
            os.kill(pid, number)


def sweep(scope: Scope) -> None:
    """Terminate the subprocesses, and kill those that are left after a second."""
    signalled: set[int] = set()
    for poll in range(TERMINATE_POLLS + KILL_POLLS):
        members = list_members({scope.worker_group, *scope.child_groups})
        found = {pid for pid in members if pid in signalled or _is_subprocess(pid, members, scope)}
        running = set(filter(is_running, found))
        for pid in found - running:
            with suppress(ChildProcessError):
                os.waitpid(pid, os.WNOHANG)
        if not running:
            return
        if poll < TERMINATE_POLLS:
            send_signal(running - signalled, signal.SIGTERM)
        else:
            send_signal(running, signal.SIGKILL)
        signalled |= running
        threading.Event().wait(POLL_S)


def _is_subprocess(pid: int, members: dict[int, int], scope: Scope) -> bool:

    if members[pid] != scope.worker_group:
        return pid not in scope.spared
    with suppress(psutil.Error):
        ancestor = pid
        while scope.survivors and ancestor in members and ancestor not in scope.spared:
            if ancestor in scope.survivors:
                return False
            ancestor = psutil.Process(ancestor).ppid()
        while pid not in scope.spared:
            process = psutil.Process(pid)
            pid = process.ppid()
            if pid == scope.worker_pid or process.environ().get(MARK_VARIABLE) == str(scope.worker_pid):
                return True
            if pid not in members:  # It is an orphan, which could be anybody's in another program's group.
                return scope.worker_group == scope.worker_pid
    return False


def is_running(pid: int) -> bool:

    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.Error:
        return False


def main(psutil_directory: str) -> None:
    """Read scopes from standard input until the worker has died, and then sweep the last one, unless it is null."""
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):  # A supervisor may signal every process.
        signal.signal(number, signal.SIG_IGN)
    if os.fork():  # Tasks that wait for all of the worker's children must not wait for this process.
        os._exit(0)
    sys.path.append(psutil_directory)
    scope = None
    for line in sys.stdin:
        if line.endswith("\n"):
            fields = json.loads(line)
            scope = None if fields is None else Scope(*fields)
    if scope is None:
        return
    for _ in range(EXIT_POLLS):  # If the worker is still running after that, a task has closed the pipe.
        if not is_running(scope.worker_pid):
            sweep(scope)
            return
        threading.Event().wait(POLL_S)


if __name__ == "__main__":
    main(sys.argv[1])
