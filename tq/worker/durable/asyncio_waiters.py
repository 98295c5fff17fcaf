"""Finds the futures and tasks that wait for an asyncio task, by following its private list of callbacks."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import Any


def futures_waiting_for(task: Any) -> list[Any]:
    """Return the task, followed by the futures and tasks that wait for it directly or indirectly, nearest first."""
    is_future = sys.modules["asyncio"].isfuture
    found, visited = [task], {task}
    for future in found:  # The list grows while it is traversed.
        for callback, _variables in getattr(future, "_callbacks", None) or ():
            for value in _referents(callback):
                if is_future(value) and value not in visited:
                    visited.add(value)
                    found.append(value)
    return found


def _referents(callback: Any) -> Iterator[Any]:
    """Yield the objects that a future's callback may wake: its owner, its arguments and its closure variables."""
    values = [getattr(callback, "__self__", None), *getattr(callback, "args", ())]
    for cell in getattr(callback, "__closure__", None) or ():
        with suppress(ValueError):  # The variable is not assigned.
            values.append(cell.cell_contents)
    for value in values:
        yield value
        # A task group of asyncio or anyio wakes the task that entered it, which each library stores differently.
        if type(value).__name__ == "TaskGroup":
            yield getattr(value, "_parent_task", None)
            yield getattr(getattr(value, "cancel_scope", None), "_host_task", None)
