"""Waits for a durable task's step log to load or flush, in blocking and async variants.

The blocking variants use ``InterruptibleWait``, so the handler can still be stopped while it waits.
"""

from __future__ import annotations

from typing import Final

from tq.model.enums import COMPLETE, CONTINUE, FAIL, FOLLOW, PAUSE, WAIT
from tq.model.positions import FAIL_IS_PERMANENT
from tq.protocol.outcomes import AttemptOutcome
from tq.verdicts import Stopped
from tq.worker.attempts.checkpoints import InterruptibleWait, afetch_page, create_loop_event, fetch_page
from tq.worker.attempts.outcomes import MISMATCHED, STOPPED_OUTCOME, is_futile, outcome_of_error
from tq.worker.context import is_last_attempt, is_worker
from tq.worker.durable.advice import recommend_durable_task
from tq.worker.durable.step_log import StepLog
from tq.worker.durable.writer import Condition

BASIC_FAILURE_FIELDS: Final = 3  # The length of a FAIL body without its optional "is final" flag.


def wait_until(step_log: StepLog, condition: Condition) -> None:
    """Block until the condition holds, while still letting the worker stop this handler.

    The condition is checked again whenever a step ends or a batch of step records is acknowledged.
    """
    if condition():
        return
    waits = step_log.context.side_state.blocked_waits
    waiter = InterruptibleWait()
    waits.append(waiter)
    try:
        step_log.writer.notify_when(condition, lambda: waiter.resolve(None))
        waiter.wait()
    finally:
        waits.remove(waiter)


async def await_until(step_log: StepLog, condition: Condition) -> None:
    """Wait on trio or asyncio until the condition holds.

    The condition is checked again whenever a step ends or a batch of step records is acknowledged.
    """
    if condition():
        return
    event, post = create_loop_event()

    def wake() -> None:
        try:
            post(event.set)
        except RuntimeError:  # The event loop has closed, so nothing is waiting.
            return

    step_log.writer.notify_when(condition, wake)
    await event.wait()


def load_history(step_log: StepLog) -> None:
    """Load the task's complete step history. Called before the function starts."""
    step_log.load_granted()
    while step_log.cursor is not None:
        step_log.load_page(*fetch_page(step_log.context, step_log.cursor, is_step_log=True))


async def aload_history(step_log: StepLog) -> None:
    step_log.load_granted()
    while step_log.cursor is not None:
        step_log.load_page(*await afetch_page(step_log.context, step_log.cursor, is_step_log=True))


def flush(step_log: StepLog) -> None:
    """Block until all queued records are stored. Raises the writer's failure if they cannot be."""
    wait_until(step_log, step_log.writer.is_flushed)
    if step_log.writer.failure is not None:
        raise step_log.writer.failure


async def aflush(step_log: StepLog) -> None:
    await await_until(step_log, step_log.writer.is_flushed)
    if step_log.writer.failure is not None:
        raise step_log.writer.failure


def finish_run(step_log: StepLog, outcome: AttemptOutcome) -> AttemptOutcome:
    """Close the step log after the function has finished, and return the attempt's final outcome.

    First waits for the steps that are still running, and for their records to be stored.
    """
    _close(step_log, outcome)
    wait_until(step_log, step_log.is_idle)
    _record_end(step_log, outcome)
    wait_until(step_log, step_log.writer.is_flushed)
    return _final_outcome(step_log, outcome)


async def afinish_run(step_log: StepLog, outcome: AttemptOutcome) -> AttemptOutcome:
    """Close the step history after an ``async def`` function has finished, and return the attempt's final outcome.

    First waits for the steps that are still running, and for their records to be stored.
    """
    _close(step_log, outcome)
    await await_until(step_log, step_log.is_idle)
    _record_end(step_log, outcome)
    await await_until(step_log, step_log.writer.is_flushed)
    return _final_outcome(step_log, outcome)


def stopping_outcome(step_log: StepLog) -> AttemptOutcome:
    """Return PAUSE if the task's code no longer matches its step history, and otherwise WAIT for a suspended task."""
    if step_log.divergence is not None:
        return (PAUSE, step_log.divergence.to_body())
    return (WAIT, step_log.waits.suspension)


def _close(step_log: StepLog, outcome: AttemptOutcome) -> None:
    """Prevent further steps after the task function has ended.

    If the function returned normally, a coroutine or thread that it left running and that still needs a step or wait is
    reported with a warning.
    """
    kind, _body = outcome
    has_returned = kind in (COMPLETE, FOLLOW)  # FOLLOW means that the function returned a workflow.
    step_log.waits.reports_dropped_branch = has_returned and not step_log.is_stopping
    step_log.close()


def _record_end(step_log: StepLog, outcome: AttemptOutcome) -> None:
    """Append the final records of a run to the task's step history.

    These list the stored steps that the run did not replay and, if the attempt failed, the step errors that the
    function did not handle. A worker also recommends ``@app.durable_task`` for an ordinary task that uses steps.
    """
    kind, body = outcome
    context = step_log.context
    if context.codec is None:  # The codec is set just before the function is called, so it was never called.
        return
    if not step_log.requires_full_replay and is_worker():
        recommend_durable_task(context)
    step_log.record_skipped_steps(is_complete=kind == COMPLETE and not step_log.is_stopping)
    has_succeeded = kind in (COMPLETE, CONTINUE, FOLLOW)  # It returned a result or a workflow, or continues as new.
    if not has_succeeded and not step_log.is_stopping and not context.cancelled:
        step_log.record_failed_attempt(is_last=kind == FAIL and (body[FAIL_IS_PERMANENT] or is_last_attempt(context)))


def _final_outcome(step_log: StepLog, outcome: AttemptOutcome) -> AttemptOutcome:
    """Return the outcome to report to the broker after a task that uses steps has run.

    If the step history could not be stored, that error replaces the function's ``outcome``. If the task was suspended,
    or its code no longer matches its history, a WAIT or PAUSE outcome replaces it.
    """
    if step_log.writer.failure is not None:
        outcome = (
            STOPPED_OUTCOME
            if isinstance(step_log.writer.failure, Stopped)
            else outcome_of_error(step_log.writer.failure)
        )
    elif step_log.is_stopping:
        return stopping_outcome(step_log)
    kind, body = outcome
    if kind in (FAIL, MISMATCHED) and len(body) == BASIC_FAILURE_FIELDS:  # Both kinds have the body of a failure.
        (error_type, _message, _traceback), is_permanent, _retry_after_ms = body
        # If tq, rather than the application, ruled out a retry, corrected code could still continue the task. A fourth
        # item of False tells the broker so.
        if is_permanent and is_futile(error_type):
            return (kind, [*body, False])
    return outcome
