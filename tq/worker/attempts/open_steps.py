"""Finds the *open steps* of an attempt: those that have a compensation and are still running in this process.

Cancelling an asyncio step does not stop a thread that the step is awaiting, as with ``asyncio.to_thread``. The step
therefore stays open until such a job has finished.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Final, ParamSpec, TypeVar

from tq.worker.context import CURRENT, Context
from tq.worker.durable.branches import CURRENT_STEP

P = ParamSpec("P")
T = TypeVar("T")

_JOBS: Final[dict[Future[Any], tuple[Context, set[str]]]] = {}
"""The unfinished jobs that steps have submitted, with their attempt and the steps that were running at that time."""


class StepTrackingPool(ThreadPoolExecutor):
    """A thread pool whose jobs keep the step that submitted them open."""

    def submit(self, function: Callable[P, T], /, *arguments: P.args, **keywords: P.kwargs) -> Future[T]:
        job = super().submit(function, *arguments, **keywords)
        context = CURRENT.get(None)
        if context is not None and CURRENT_STEP.get() is not None and (names := _running_steps(context)):
            _JOBS[job] = context, names
            job.add_done_callback(_JOBS.pop)
        return job


def find_open_steps(context: Context) -> list[str]:
    """Return the sorted names of an attempt's open steps. Any thread may call this."""
    if context.step_log is None:
        return []
    running = _running_steps(context)
    return sorted(running.union(*[names for owner, names in list(_JOBS.values()) if owner is context]))


def _running_steps(context: Context) -> set[str]:
    return (
        set() if context.step_log is None else {call.name for call in list(context.step_log.running) if call.has_undo}
    )
