"""Limits that a handler has lowered: how deep calls go, how many files are open, how much memory is taken. They hold
for all that runs in the process, and for what is started there; so they are raised again."""

from __future__ import annotations

import resource
import sys
from typing import Final

RLIMITS: Final = {
    name: getattr(resource, name)
    for name in (
        "RLIMIT_AS", "RLIMIT_CPU", "RLIMIT_DATA", "RLIMIT_FSIZE", "RLIMIT_NOFILE", "RLIMIT_NPROC", "RLIMIT_STACK",
    )
    if hasattr(resource, name)
}  # fmt: skip


class SavedLimits:
    """As they are now.

    Attributes:
        are_lost: one was lowered in a way that this process cannot undo.
    """

    def __init__(self) -> None:
        self.is_unrestorable = False
        self._recursion_limit = sys.getrecursionlimit()
        self._soft_limits = {name: resource.getrlimit(kind)[0] for name, kind in RLIMITS.items()}

    def restore(self) -> list[str]:
        """Which ones were lowered since."""
        lowered = []
        if sys.getrecursionlimit() < self._recursion_limit:
            sys.setrecursionlimit(self._recursion_limit)
            lowered.append("recursion")
        for name, kind in RLIMITS.items():
            soft, hard = resource.getrlimit(kind)
            if _is_less(soft, self._soft_limits[name]):
                if _is_less(hard, self._soft_limits[name]):
                    self.is_unrestorable = True
                    self._soft_limits[name] = hard
                resource.setrlimit(kind, (self._soft_limits[name], hard))
                lowered.append(name)
        return lowered


def _is_less(one: int, other: int) -> bool:
    return one != resource.RLIM_INFINITY and (other == resource.RLIM_INFINITY or one < other)
