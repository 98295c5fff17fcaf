"""Checks that a durable task's code still matches a failed attempt, before the retry starts anything new.

A retry cannot hold new calls until all recorded calls have been made, because a retried step may own a semaphore that
they need. The function is therefore first replayed against the failed attempt, including its errors, until every
record is matched. That replay is then stopped, and the function is called again for the retry.
"""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable
from contextvars import ContextVar, copy_context
from typing import Any, Final

from tq.util.event_loop import current_loop_library
from tq.verdicts import Stopped
from tq.worker.durable.branches import enter_function
from tq.worker.durable.flush import await_until, wait_until
from tq.worker.durable.sequencer import Sequencer
from tq.worker.durable.step_log import StepLog

CHECK: Final[ContextVar[Sequencer | None]] = ContextVar("tq_check", default=None)
"""The verifying replay that the caller belongs to. Coroutines and threads that outlive it must not join the retry."""


def check_failed_attempts(step_log: StepLog, function: Callable[[], object]) -> None:
    """Replay a ``def`` task function against each failed attempt whose results have not all been reused.

    Otherwise, changed code could miss such a result and repeat the step. The replays start no new work. Raises
    ``Stopped`` if the code no longer matches, which pauses the task.
    """

    def run(sequencer: Sequencer) -> None:
        CHECK.set(sequencer)
        try:
            # This pauses the task if the function ends before it has made every recorded call.
            with step_log.checking_end():
                function()
        except BaseException:  # noqa: BLE001  # The function is expected to fail, as it did before.
            return

    for attempt_history in step_log.history.attempts_to_check():
        copy_context().run(run, step_log.begin_replay(attempt_history))
        wait_until(step_log, step_log.is_idle)
        _begin_retry(step_log)


async def acheck_failed_attempts(step_log: StepLog, function: Callable[[], Awaitable[object]]) -> None:
    """Do the same as ``check_failed_attempts`` for an ``async def`` function, in one loop task per replay.

    Each replay is cancelled once every record is matched.
    """

    async def run(sequencer: Sequencer) -> None:
        enter_function()  # The replay must not inherit the caller's current step.
        CHECK.set(sequencer)
        try:
            with step_log.checking_end():
                await function()
        except BaseException:  # noqa: BLE001  # The function is expected to fail, as it did before.
            return

    for attempt_history in step_log.history.attempts_to_check():
        sequencer = step_log.begin_replay(attempt_history)
        # The sequencer calls `on_stop` once every record is matched, which cancels the replay.
        library: Any = sys.modules[current_loop_library() or "asyncio"]
        if current_loop_library() == "trio":
            async with library.open_nursery() as nursery:
                sequencer.on_stop = nursery.cancel_scope.cancel
                nursery.start_soon(run, sequencer)
        else:
            task = library.ensure_future(run(sequencer))
            sequencer.on_stop = task.cancel
            await task
        await await_until(step_log, step_log.is_idle)
        _begin_retry(step_log)


def _begin_retry(step_log: StepLog) -> None:
    """Prepare for the real retry. Raises ``Stopped`` if the task was paused, suspended or cancelled meanwhile."""
    if step_log.is_stopping or step_log.context.cancelled:
        raise Stopped
    step_log.begin_replay()
