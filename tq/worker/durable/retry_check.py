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
    """Before a retry, verify that a ``def`` task function still makes the calls of its failed attempts.

    Otherwise, changed code could miss a result that such an attempt stored, and repeat the step. The function is
    replayed once for each failed attempt with results that have not been reused. Each replay starts no new work. Raises
    ``Stopped`` if the code no longer matches, which pauses the task.
    """

    def run(sequencer: Sequencer) -> None:
        """Replay the function once, with ``sequencer`` ordering its steps. The task is paused if it omits a recorded
        call.
        """
        # Mark the coroutines and threads of this replay, so that none can take part in the retry.
        CHECK.set(sequencer)
        try:
            # This pauses the task if the function ends before it has made every recorded call.
            with step_log.checking_end():
                function()
        except BaseException:  # noqa: BLE001  # The function is expected to fail, as it did before.
            return

    for attempt_history in step_log.history.attempts_to_check():
        copy_context().run(run, step_log.begin_replay(attempt_history))
        # Wait for any steps that the replay has left running, and then reset the replay state for the retry.
        wait_until(step_log, step_log.is_idle)
        _begin_retry(step_log)


async def acheck_failed_attempts(step_log: StepLog, function: Callable[[], Awaitable[object]]) -> None:
    """Before a retry, verify that an ``async def`` task function still makes the calls of its failed attempts.

    Otherwise, changed code could miss a result that such an attempt stored, and repeat the step. The function is
    replayed once for each failed attempt with results that have not been reused. Each replay starts no new work, runs
    in its own trio or asyncio task, and is cancelled once every record is matched. Raises ``Stopped`` if the code no
    longer matches, which pauses the task.
    """

    async def run(sequencer: Sequencer) -> None:
        # Clear the context variables that track steps, so that the replay does not inherit them from the caller.
        enter_function()
        # Mark the coroutines and threads of this replay, so that none can take part in the retry.
        CHECK.set(sequencer)
        try:
            # This pauses the task if the function ends before it has made every recorded call.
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
        # Wait for any steps that the replay has left running, and then reset the replay state for the retry.
        await await_until(step_log, step_log.is_idle)
        _begin_retry(step_log)


def _begin_retry(step_log: StepLog) -> None:
    """Prepare for the real retry, after the function was replayed to verify its code against a failed attempt.

    Raises ``Stopped`` if the task was paused, suspended or cancelled during that replay.
    """
    if step_log.is_stopping or step_log.context.cancelled:
        raise Stopped
    step_log.begin_replay()
