"""Keeps one attempt's context variables and uncommitted database changes from reaching another through a thread.

A new thread can start with a copy of its creator's context. Free-threaded builds do so by default.
A pool that tasks share starts its threads on demand, so each thread would keep the variables of the task that happened
to start it. ``current()`` would then return that task to all later ones.

A thread that is given an explicit ``context`` keeps it.
"""

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import copy_context
from functools import wraps
from typing import Any, Final
from weakref import WeakValueDictionary

from tq.attempt.outcomes import STOPPED
from tq.model.enums import FAIL, PAUSE, SNOOZE
from tq.runtime.instances import list_instances
from tq.worker.context import CURRENT


@contextmanager
def isolate_new_threads() -> Iterator[None]:
    """Make the threads that handlers start during the block inherit the variables from the start of the block."""
    if not getattr(sys.flags, "thread_inherit_context", False):
        yield
        return
    original, variables = threading.Thread.start, copy_context()

    @wraps(original)
    def start(self: threading.Thread) -> None:
        if CURRENT.get(None) is None:
            original(self)
        else:
            variables.copy().run(original, self)

    threading.Thread.start = start  # type: ignore[method-assign]
    try:
        yield
    finally:
        threading.Thread.start = original  # type: ignore[method-assign]


# ---- database sessions in thread-local state ---------------------------------------------------------

RAISED_KINDS: Final = frozenset({FAIL, SNOOZE, PAUSE, STOPPED})
"""The outcomes of a handler that may have been left between a write and its commit."""


class _ThreadLocals:
    """The process's ``threading.local`` objects. A search for them takes milliseconds."""

    def __init__(self) -> None:
        self._known: WeakValueDictionary[int, Any] = WeakValueDictionary()
        self._module_count = 0
        self._lock = threading.Lock()

    def search(self) -> None:
        """Add the objects that exist now. Call this before ``gc.freeze``, which hides them."""
        found = list_instances(threading.local)
        with self._lock:
            self._known |= {id(each): each for each in found}
            self._module_count = len(sys.modules)

    def roll_back(self) -> bool:
        """Roll back this thread's sessions and connections, and return whether all of them have allowed it.

        A new search is made only after an import.
        """
        if self._module_count != len(sys.modules):
            self.search()
        with self._lock:
            known = list(self._known.values())
        return all([_roll_back(local) for local in known])  # noqa: C419 - a failure must not skip the others


def _roll_back(local: Any) -> bool:
    try:
        for value in list(vars(local).values()):
            if hasattr(type(value), "commit") and hasattr(type(value), "rollback"):
                value.rollback()
    except Exception:  # noqa: BLE001 - each driver has its own errors, and the caller discards the thread or process
        return False
    return True


THREAD_LOCALS: Final = _ThreadLocals()
