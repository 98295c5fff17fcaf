"""Finds the processes that belong to an attempt.

A *mark* names an attempt. Its programs inherit the mark in an environment variable, which outlasts their parent. Some
programs hide or replace their environment, so a process also has the mark under which it was started or last found,
or else that of its parent. A process that has left the session has no mark.

In a step that has a ``timeout``, the mark has a suffix that identifies the try.
"""

import os
from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Final

lazy import psutil

from tq.attempt.info import AttemptInfo
from tq.worker.lifecycle.sweeper import is_running

VARIABLE: Final = "TQ_ATTEMPT"
WITNESS: Final = "witness"  # The mark of the process in `witness.py`.
REMEMBERED_MIN: Final = 64


class _State:
    remembered: Final[dict[int, tuple[psutil.Process, str]]] = {}  # A `Process` notices that its ID has been reused.
    prune_at = REMEMBERED_MIN


def mark_of(attempt: AttemptInfo, *, is_cleanup: bool = False) -> str:
    """Return the mark of the programs that an attempt starts before it is stopped, or else during its cleanup."""
    return f"{attempt.id}.{attempt.fence}" + ".cleanup" * is_cleanup


def list_marks(attempt: AttemptInfo) -> list[str]:
    return [mark_of(attempt), mark_of(attempt, is_cleanup=True)]


def add_try(mark: str, number: int) -> str:
    return f"{mark}/{number}"


def without_try(mark: str) -> str:
    return mark.partition("/")[0]


def remember(pid: int, mark: str) -> None:
    with suppress(psutil.Error):  # The process has exited.
        _State.remembered[pid] = psutil.Process(pid), mark
    if len(_State.remembered) >= _State.prune_at:
        for each, (process, _mark) in list(_State.remembered.items()):
            if not process.is_running():
                _State.remembered.pop(each, None)
        _State.prune_at = REMEMBERED_MIN + 2 * len(_State.remembered)


def find_programs(marks: Collection[str]) -> set[int]:
    """Return the running processes that have one of these marks. An attempt's mark includes those of its tries."""
    found = {
        pid: mark
        for pid, mark in read_marks().items()
        if (mark in marks or without_try(mark) in marks) and is_running(pid)
    }
    for pid, mark in found.items():
        remember(pid, mark)
    return set(found)


def find_programs_of_others(attempts: Iterable[AttemptInfo]) -> set[int]:
    """Return the processes that belong to any attempt but these."""
    ignored = {WITNESS, *(mark for attempt in attempts for mark in list_marks(attempt))}
    return {pid for pid, mark in read_marks().items() if without_try(mark) not in ignored}


def read_marks() -> dict[int, str]:
    """Return the mark of each process in this session that has one."""
    session, inherited = os.getsid(0), os.environ.get(VARIABLE)  # A task may have started this worker.
    marks, parents = {}, {}
    for pid in filter(None, psutil.pids()):
        with suppress(OSError, psutil.Error):  # The process has exited, or belongs to another user.
            if pid == os.getpid() or os.getsid(pid) != session:
                continue
            process = psutil.Process(pid)
            parents[pid] = process.ppid()
            known, mark = _State.remembered.get(pid, (None, ""))
            if known == process:
                marks[pid] = mark
            elif (variable := process.environ().get(VARIABLE)) and variable != inherited:
                marks[pid] = variable
    while children := {pid: marks[parent] for pid, parent in parents.items() if parent in marks and pid not in marks}:
        marks |= children
    return marks
