"""Finds out how asyncio tasks wait for each other, and what they have inherited."""

import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Final
lazy import asyncio

lazy import anyio

from tq.runtime.asyncio_loop import asyncio_probe
from tq.runtime.capability import Capability
from tq.runtime.coroutine_stacks import coroutine_frames
from tq.runtime.frames import module_of


def futures_waiting_for(task: Any) -> list[Any]:
    """Return the task, followed by the futures and tasks that wait for it directly or indirectly, nearest first."""
    is_future = sys.modules["asyncio"].isfuture
    found, visited = [task], {task}
    for future in found:  # The list grows while it is traversed.
        for callback, _variables in getattr(future, "_callbacks", None) or ():
            for value in callback_referents(callback):
                for waiter in (value, _task_group_host(value)):
                    if is_future(waiter) and waiter not in visited:
                        visited.add(waiter)
                        found.append(waiter)
    return found


def callback_referents(callback: Any) -> Iterator[Any]:
    """Yield the objects that a callback may act on: its owner, its bound arguments and its closure variables."""
    yield getattr(callback, "__self__", None)
    values = list(getattr(callback, "args", ()))
    for cell in getattr(callback, "__closure__", None) or ():
        with suppress(ValueError):  # The variable is not assigned.
            values.append(cell.cell_contents)
    # `gather` and `shield` refer to the task that called them, which need not be awaiting them.
    ignored = sys.modules["asyncio"].Task if is_defined_by_asyncio(callback) else ()
    yield from (value for value in values if not isinstance(value, ignored))


def is_defined_by_asyncio(callback: Any) -> bool:
    function = callback.func if isinstance(callback, partial) else callback
    return str(getattr(function, "__module__", "")).startswith("asyncio.")


def _task_group_host(value: object) -> Any:
    """Return the task that entered ``value``, if that is a task group of asyncio or anyio."""
    if isinstance(value, sys.modules["asyncio"].TaskGroup):
        return value._parent_task
    anyio_abc = sys.modules.get("anyio.abc")
    is_anyio_group = anyio_abc is not None and anyio_abc.TaskGroup in type(value).__mro__
    return anyio_scope_host(value.cancel_scope) if is_anyio_group else None  # type: ignore[attr-defined]


def anyio_scope_host(scope: Any) -> Any:
    """Return the asyncio task that entered an anyio cancel scope, or None if that is unknown."""
    return scope._host_task if ANYIO_SCOPES.is_available() else None


def awaited_futures(task: Any) -> list[Any] | None:
    """Return the futures that a task awaits: directly, in ``gather`` or in ``asyncio.wait``. None means unknown."""
    if task._fut_waiter is None:  # The task is ready to run.
        return None
    remaining, found = [task._fut_waiter], []
    # `asyncio.wait` blocks on a private future. The futures that it really awaits are in its variable `fs`.
    frames = coroutine_frames(task.get_coro())
    if frames and module_of(frames[-1]) == "asyncio.tasks" and frames[-1].f_code.co_name == "_wait":
        remaining = list(frames[-1].f_locals["fs"])
    while remaining:
        future = remaining.pop()
        if hasattr(future, "_children"):  # The future of `gather`.
            remaining += future._children
        else:
            found.append(future)
    return found


def has_unretrieved_exception(task: Any) -> bool:
    """Return whether a finished task has an exception that nothing has retrieved yet."""
    return bool(task._log_traceback)


# ---- Probes ------------------------------------------------------------------------------------------


@asyncio_probe
async def _probe_anyio_scopes() -> bool:

    with anyio.CancelScope() as scope:
        host = scope._host_task  # type: ignore[attr-defined]
    return host is asyncio.current_task()


ANYIO_SCOPES: Final = Capability(
    "find the asyncio task of an anyio cancel scope",
    "A replay waits for an anyio timeout again, and a step error that left an anyio task group may be retried.",
    _probe_anyio_scopes,
    library="anyio",
)
