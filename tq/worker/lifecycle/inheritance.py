"""File descriptors that a worker passes to its next program, through a restart or to a replacement process."""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Self


class Descriptor:
    """An open file that an environment variable identifies.

    Application code can close any descriptor, and its number is then reused. The file's identity guards against that.
    """

    def __init__(self, variable: str, number: int) -> None:
        self.variable = variable
        self.number = number
        self.identity = _identify(number)

    @classmethod
    def inherit(cls, variable: str) -> Self | None:
        """Take over the descriptor that the previous program passed in ``variable``, if there is one."""
        identity = os.environ.pop(variable, "")
        number = identity.partition(":")[0]
        if not number.isdecimal() or _identify(int(number)) != identity:
            return None
        os.set_inheritable(int(number), False)
        return cls(variable, int(number))

    @property
    def is_open(self) -> bool:
        return _identify(self.number) == self.identity

    def close(self) -> None:
        if self.is_open:
            os.close(self.number)


def keep_through_exec(descriptors: Iterable[Descriptor | None]) -> dict[str, str]:
    """Make the descriptors inheritable, and return the environment variables that identify them."""
    kept = [descriptor for descriptor in descriptors if descriptor is not None and descriptor.is_open]
    for descriptor in kept:
        os.set_inheritable(descriptor.number, True)
    return {descriptor.variable: descriptor.identity for descriptor in kept}


def _identify(number: int) -> str:
    try:
        stat = os.fstat(number)
    except OSError:
        return ""
    return f"{number}:{stat.st_dev}:{stat.st_ino}"
