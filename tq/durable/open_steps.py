"""Finds the *open steps* of an attempt: those that have a compensation and are still running in this process.

Cancelling an asyncio step does not stop a thread that the step is awaiting, as with ``asyncio.to_thread``. The step
therefore stays open until such a job has finished. Threads outside such steps are tracked too, because the whole task
may be a child that its parent compensates.
"""

import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Final

from tq.durable.context import CURRENT, DurableContext
from tq.util.running_task import CURRENT_STEP

_JOBS: Final[dict[Future[Any], tuple[DurableContext, set[str]]]] = {}
"""The unfinished jobs, with the attempt that submitted them and the steps that they keep open."""
_ABANDONED: Final[dict[threading.Thread, tuple[DurableContext, set[str]]]] = {}
"""The same for the threads of ``def`` steps with a ``timeout``, once nothing waits for them any more."""


class StepTrackingPool(ThreadPoolExecutor):
    """A thread pool whose jobs keep the step that submitted them open."""

    def submit[**P, T](self, function: Callable[P, T], /, *arguments: P.args, **keywords: P.kwargs) -> Future[T]:
        job = super().submit(function, *arguments, **keywords)
        if (owner := _find_owner()) is not None:
            _JOBS[job] = owner
            job.add_done_callback(_JOBS.pop)
        return job


def track_abandoned_thread(thread: threading.Thread) -> None:
    """Count the thread of the current step as running until it exits."""
    for other in list(_ABANDONED):
        if not other.is_alive():
            _ABANDONED.pop(other, None)
    if (owner := _find_owner()) is not None:
        _ABANDONED[thread] = owner


def has_threads(context: DurableContext) -> bool:
    """Return whether an attempt has an unfinished job or an abandoned thread."""
    return any(owner is context for owner, _names in list(_JOBS.values())) or bool(_list_abandoned(context))


def may_cleanup_overtake(context: DurableContext) -> bool:
    """Return whether the attempt has a thread that the steps in its ``finally`` and ``with`` blocks must wait for."""
    log = context.step_log
    return log is not None and log.children is not None and log.is_durable and has_threads(context)


def has_abandoned_step(context: DurableContext) -> bool:
    """Return whether an abandoned thread of the attempt is running a step that has a compensation."""
    return any(_list_abandoned(context))


def find_open_steps(context: DurableContext) -> list[str]:
    """Return the sorted names of an attempt's open steps. Any thread may call this."""
    if context.step_log is None:
        return []
    running = _running_steps(context)
    return sorted(running.union(*[names for owner, names in list(_JOBS.values()) if owner is context]))


def _list_abandoned(context: DurableContext) -> list[set[str]]:
    return [names for thread, (owner, names) in list(_ABANDONED.items()) if owner is context and thread.is_alive()]


def _find_owner() -> tuple[DurableContext, set[str]] | None:
    if (context := CURRENT.get(None)) is None:
        return None
    return context, set() if CURRENT_STEP.get() is None else _running_steps(context)


def _running_steps(context: DurableContext) -> set[str]:
    return (
        set() if context.step_log is None else {call.name for call in list(context.step_log.running) if call.has_undo}
    )
