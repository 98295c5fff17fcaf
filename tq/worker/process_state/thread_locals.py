"""Keeps the uncommitted database changes of an attempt that has raised from reaching the next attempt on its thread."""

from __future__ import annotations

import sys
import threading
from typing import Any, Final
from weakref import WeakValueDictionary

from tq.attempt.outcomes import STOPPED
from tq.model.enums import FAIL, PAUSE, SNOOZE
from tq.runtime.instances import list_instances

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
