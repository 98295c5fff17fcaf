"""Locks in the child of a ``fork``. A thread that is not there may have held one,
and it would be waited for without end.

Who has a lock of his own registers himself, and is told in the child, before
anything else runs there, to take a new one.
"""

from __future__ import annotations

import os
import weakref
from typing import Protocol


class ForkAware(Protocol):
    def begin_anew(self) -> None:
        """In the child, where there is one thread."""
        ...


_REGISTERED: weakref.WeakSet[ForkAware] = weakref.WeakSet()


def register_for_fork(one: ForkAware) -> None:
    """``one`` is told as long as it lives."""
    _REGISTERED.add(one)


def _reset_all() -> None:
    for one in list(_REGISTERED):
        one.begin_anew()


os.register_at_fork(after_in_child=_reset_all)
