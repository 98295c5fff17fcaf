"""Resets objects in the child process after ``fork``.

The child does not inherit the parent's other threads. If one of them held a lock, the child would wait for it forever.
Objects with locks or connections therefore register here, and are reset before any other code runs in the child.
"""

import weakref
from typing import Protocol

from tq import portability


class ForkAware(Protocol):
    def reset_after_fork(self) -> None:
        """Reset the object's locks and connections in a forked child, while the child has only one thread."""
        ...


_REGISTERED: weakref.WeakSet[ForkAware] = weakref.WeakSet()


def register_for_fork(instance: ForkAware) -> None:
    """Call ``instance.reset_after_fork()`` in the child after every fork, for as long as the instance exists."""
    _REGISTERED.add(instance)


def _reset_all() -> None:
    for instance in list(_REGISTERED):
        instance.reset_after_fork()


portability.call_in_forked_child(_reset_all)
