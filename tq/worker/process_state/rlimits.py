"""Restores the recursion limit and the resource limits that a handler has lowered.

These limits apply to everything that runs in the process and to its subprocesses.
"""

from __future__ import annotations

import os
import resource
import sys
from typing import Final

from tq import portability
from tq.worker.process_state.green_threads import describe_green_patches

RLIMITS: Final = {
    name: getattr(resource, name)
    for name in (
        "RLIMIT_AS",
        "RLIMIT_CPU",
        "RLIMIT_DATA",
        "RLIMIT_FSIZE",
        "RLIMIT_NOFILE",
        "RLIMIT_NPROC",
        "RLIMIT_STACK",
    )
    if hasattr(resource, name)
}


class SavedLimits:
    """The process's limits at the time of construction."""

    def __init__(self) -> None:
        self.is_unrestorable = False  # Whether a hard limit was lowered, which this process cannot undo.
        self._recursion_limit = sys.getrecursionlimit()
        self._soft_limits = {name: resource.getrlimit(kind)[0] for name, kind in RLIMITS.items()}

    def restore(self) -> list[str]:
        """Raise the limits that have been lowered, as far as possible, and return their names."""
        lowered = []
        if sys.getrecursionlimit() < self._recursion_limit:
            sys.setrecursionlimit(self._recursion_limit)
            lowered.append("recursion")
        for name, kind in RLIMITS.items():
            soft, hard = resource.getrlimit(kind)
            if _is_less(soft, self._soft_limits[name]):
                # A process cannot raise its hard limit again, so the soft limit can be restored only up to that value.
                if _is_less(hard, self._soft_limits[name]):
                    self.is_unrestorable = True
                    self._soft_limits[name] = hard
                resource.setrlimit(kind, (self._soft_limits[name], hard))
                lowered.append(name)
        return lowered


class ChildLimits(SavedLimits):
    """A child process's limits, including the restrictions that only a new process is certain to be free of."""

    def __init__(self) -> None:
        super().__init__()
        self._restrictions = _read_restrictions()

    def restore(self) -> list[str]:
        if _read_restrictions() != self._restrictions:
            self.is_unrestorable = True
        return super().restore()


def _read_restrictions() -> tuple[object, ...]:
    """Return this process's priority, number of permitted CPUs, user, group and monkey patches."""
    cpus = portability.usable_cpu_count()
    return os.getpriority(os.PRIO_PROCESS, 0), cpus, os.geteuid(), os.getegid(), describe_green_patches()


def _is_less(limit: int, other: int) -> bool:
    """Return whether ``limit`` is lower than ``other``, treating ``RLIM_INFINITY`` as unlimited."""
    return limit != resource.RLIM_INFINITY and (other == resource.RLIM_INFINITY or limit < other)
