"""The worker's interface to durable execution: starts a run, and ends it once its records are stored.

A *run* is one attempt's execution of a task that has a step log. The worker calls ``load_history`` before the handler,
``fail_run`` if the handler raises, and ``finish_run`` afterwards. If it stops waiting for the handler, it reports
``stopping_outcome``. The blocking variants use ``InterruptibleWait``, so the handler can be stopped while it waits.
"""

from contextlib import nullcontext
from typing import Final

from tq import limits
from tq.attempt.checkpoints import afetch_page, fetch_page
from tq.attempt.outcomes import MISMATCHED, STOPPED_OUTCOME, PermanenceCheck, is_futile, outcome_of_error
from tq.durable.context import DurableContext, has_used_attempts
from tq.durable.function_calls import acall_function, call_function
from tq.durable.replay.branches import enter_function
from tq.durable.replay.cancellations import track_timeouts, track_trio_timeouts
from tq.durable.replay.shields import is_in_cancelled_scope, shield
from tq.durable.replay.step_errors import RERUN_ADVICE, ErrorPause
from tq.durable.replay.step_log import StepLog
from tq.durable.replay.warnings import warn_snooze_after_final_error
from tq.durable.retries import apply_decision, classify_error, ends_at_final_error
from tq.model import handover_record, step_record
from tq.model.enums import CANCELLED, COMPLETE, CONTINUE, FAIL, FOLLOW, LIMITED, PAUSE, SNOOZE, WAIT
from tq.model.legacy_text import REPLAYED_ERROR
from tq.model.reports import FailureFacts, LimitedBody, WaitBody
from tq.protocol.outcomes import AttemptOutcome, FailureBody
from tq.verdicts import Stopped

__all__ = [
    "ErrorPause",
    "StepLog",
    "acall_function",
    "afinish_run",
    "aload_history",
    "call_function",
    "enter_function",
    "fail_run",
    "finish_run",
    "load_history",
    "stopping_outcome",
    "track_timeouts",
    "track_trio_timeouts",
]

_FINAL_ERROR_ADVICE: Final = (
    "A step in `except` makes an error final. To keep the error retryable, move that step to `finally` or to a "
    "completion hook, and do not use its result."
)
_PLAIN_ERROR_ADVICE: Final = (
    "To keep the error retryable, clean up in the `finally` block of an `@app.durable_task`, or in a completion hook."
)


def load_history(step_log: StepLog) -> None:
    """Decode the page of history that arrived with the task, and fetch any further pages from the broker."""
    step_log.load_granted()
    while step_log.cursor is not None:
        step_log.load_page(*fetch_page(step_log.context, step_log.cursor, is_step_log=True))


async def aload_history(step_log: StepLog) -> None:
    """Load the task's complete step history before its function starts, without blocking the event loop."""
    step_log.load_granted()
    while step_log.cursor is not None:
        step_log.load_page(*await afetch_page(step_log.context, step_log.cursor, is_step_log=True))


def fail_run(
    context: DurableContext, step_log: StepLog, error: BaseException, give_up_on: PermanenceCheck | None
) -> tuple[BaseException, AttemptOutcome]:
    """Return the exception that decides the outcome of a run whose function has raised ``error``, and that outcome."""
    # The function may catch a step's final `Snooze` in its next run, so it fails only when a run has changed nothing.
    if step_log.has_only_replayed and not step_log.is_dry_run:
        error = step_log.errors.replace_final_snooze(error)
    # If the error is a step's stored error, explain why retrying the task will not help.
    name = step_log.errors.final_step_of(error)
    if name is not None:
        error.add_note(
            f"{REPLAYED_ERROR}`{name}`, because the task continued after it. Retries replay the error and do not call "
            f"the step again. {RERUN_ADVICE} {_FINAL_ERROR_ADVICE if step_log.is_durable else _PLAIN_ERROR_ADVICE}"
        )
    # A step's error reaches the task as a copy of the stored error. The `give_up_on` predicate, which decides whether a
    # failure is permanent, needs the original exception with all its attributes.
    original = step_log.errors.original_of(error)
    kind, body = classify_error(original, context, give_up_on)
    if kind == SNOOZE:  # The function may decide differently next time, so this snooze is only reported.
        with step_log.writer.lock:
            failed_step = name or step_log.errors.final_step_behind(error)
        if failed_step is not None:
            warn_snooze_after_final_error(context, failed_step)
    elif kind == FAIL:
        failure = FailureBody.decode(body)
        if name is not None:
            failure = failure._replace(facts=(failure.facts or FailureFacts())._replace(is_replayed=True))
            if not failure.is_permanent and ends_at_final_error(context, error):
                failure = failure._replace(is_permanent=True, retry_after_ms=None, is_unmet=False)
        failure = apply_decision(context, error, _account_for_waits(failure, error, step_log))
        if _is_last(context, failure):
            _record_failed_tasks(error, step_log)
            step_log.errors.has_aborted_cleanup = context.has_tags and step_log.errors.has_lost_cleanup(error)
        body = failure.encode()
    return original, AttemptOutcome(kind, body)


def finish_run(context: DurableContext, step_log: StepLog, outcome: AttemptOutcome) -> AttemptOutcome:
    """Close the step log after the function has finished, and return the attempt's final outcome.

    First waits for the steps that are still running, and for their records to be stored.
    """
    _close(step_log, outcome)
    step_log.writer.wait_until(step_log.is_idle)
    _record_end(context, step_log, outcome)
    step_log.writer.wait_until(step_log.writer.is_flushed)
    return _final_outcome(step_log, outcome)


async def afinish_run(context: DurableContext, step_log: StepLog, outcome: AttemptOutcome) -> AttemptOutcome:
    """Close the step history after an ``async def`` function has finished, and return the attempt's final outcome."""
    _close(step_log, outcome)
    await step_log.writer.await_until(step_log.is_idle)
    _record_end(context, step_log, outcome)
    # On trio, the cancellation would be reported before the records that preserve the task's cleanup.
    must_flush = context.cancelled and (context.has_tags or step_log.has_refused_cleanup)
    with shield(context) if must_flush and is_in_cancelled_scope() else nullcontext():
        await step_log.writer.await_until(step_log.writer.is_flushed)
    return _final_outcome(step_log, outcome)


def stopping_outcome(step_log: StepLog) -> AttemptOutcome:
    """Return the outcome to report for a durable task that tq has stopped before its function finished.

    The outcome is PAUSE if the task's code no longer matches its step history. Otherwise the task was suspended, and
    the outcome is WAIT, together with what the task is waiting for, or LIMITED if that includes a step's limits.
    """
    if (divergence := step_log.divergence) is not None:
        # A history without start records may still be in log format 13, which has no higher positions.
        if step_log.size.records == step_log.writer.next_unsent_number:
            divergence = divergence._replace(position=min(divergence.position, limits.STEP_LOG_ROWS_MAX - 1))
        return AttemptOutcome(PAUSE, divergence.to_body())
    suspension = step_log.waits.suspension
    assert suspension is not None, "a run stops only if it diverges or is suspended"
    if step_log.waits.is_limited:
        return AttemptOutcome(LIMITED, LimitedBody(adopted=[], wait=suspension).encode())
    return AttemptOutcome(WAIT, suspension.encode())


def _close(step_log: StepLog, outcome: AttemptOutcome) -> None:
    """Prevent further steps after the task function has ended.

    The function may have returned while a coroutine or thread that it started (a branch) is still running. If such a
    branch later tries to run a step or to wait, that work is lost, and a warning is logged. There is no warning if the
    function failed, or if the task is being suspended or paused (``is_stopping``).
    """
    has_returned = outcome.kind in (COMPLETE, CONTINUE, FOLLOW)  # FOLLOW means that the function returned a workflow.
    step_log.waits.reports_dropped_branch = has_returned and not step_log.is_stopping
    step_log.close()
    step_log.warn_missing_classes()


def _record_end(context: DurableContext, step_log: StepLog, outcome: AttemptOutcome) -> None:
    """Append the final records after the task function has ended, such as its skipped steps and unhandled errors.

    One record lists the steps of earlier attempts that the function did not call, so that later attempts need not call
    them either.
    """
    kind, body = outcome
    if context.codec is None:  # The codec is set just before the function is called, so it was never called.
        return
    if step_log.values is not None and not context.cancelled:
        step_log.record_deferred_values()
    step_log.record_skipped_steps(is_complete=kind == COMPLETE and not step_log.is_stopping)
    if kind == CONTINUE and not step_log.is_stopping and (request := context.continue_request) and request.passed_ids:
        step_log.append_if_room(handover_record.encode(request.passed_ids))  # The broker reads only the last record.
    is_bug = step_log.error_pause is not None and step_log.error_pause.is_bug
    if is_bug and not context.cancelled and any(not pending.is_cancelled for pending in step_log.errors.pending):
        step_log.record_failed_attempt(is_last=False)  # The fix may be in the step that has raised the error.
    has_succeeded = kind in (COMPLETE, CONTINUE, FOLLOW)  # It returned a result or a workflow, or continues as new.
    is_last = False
    if not has_succeeded and not step_log.is_stopping and not context.cancelled:
        is_last = kind == FAIL and _is_last(context, FailureBody.decode(body))
        step_log.record_failed_attempt(is_last=is_last)
        if not step_log.is_checked:
            # Such a history has no record that lists what to retry. A step whose latest record is a try runs again.
            for key, name in step_log.errors.rejected_results.items():
                step_log.append(step_record.encode_try(key, name, 0), continues=False, tries=0)
    has_postponed_block = step_log.children is not None and step_log.blocks and step_log.blocks.has_passed_over
    if (step_log.has_refused_cleanup or has_postponed_block) and not step_log.writer.next_unsent_number:
        step_log.append(step_record.EMPTY_ROW, continues=False)  # The broker ignores the cleanup of an empty history.
    if context.has_tags and not has_succeeded and _leaves_cleanup_undone(step_log):
        step_log.write_notes()  # The broker recognizes only the exact rows.
        step_log.append(step_record.ABORTED_CLEANUP_ROW, continues=False)
    if is_last and step_log.is_settled:
        step_log.write_notes()
        step_log.append_if_room(step_record.SETTLED_ROW)


def _leaves_cleanup_undone(step_log: StepLog) -> bool:
    """Return whether the task would lose a cleanup if it never ran again."""
    if not step_log.writer.next_unsent_number or step_log.is_unwinding or step_log.divergence is not None:
        return False
    is_unwound_later = step_log.is_durable and step_log.children is not None
    has_passed_over = step_log.blocks is not None and step_log.blocks.has_passed_over
    has_open_block = step_log.has_refused_call or has_passed_over
    return step_log.errors.has_aborted_cleanup or (has_open_block and not is_unwound_later)


def _final_outcome(step_log: StepLog, outcome: AttemptOutcome) -> AttemptOutcome:
    """Return the function's own outcome, unless its history could not be stored or tq has stopped the task."""
    if step_log.writer.failure is not None:
        # ``Stopped`` means that the worker has stopped this attempt, which is not a failure of the task.
        outcome = (
            STOPPED_OUTCOME
            if isinstance(step_log.writer.failure, Stopped)
            else outcome_of_error(step_log.writer.failure)
        )
    elif step_log.is_dismissed:  # If the task has not unwound, the worker has stopped it between two calls.
        return AttemptOutcome(CANCELLED) if step_log.has_unwound else STOPPED_OUTCOME
    elif step_log.is_stopping:
        outcome = stopping_outcome(step_log)
        # A suspension does not show the steps in `except asyncio.CancelledError`.
        if outcome.kind == WAIT and not step_log.is_async and step_log.is_settled:
            return AttemptOutcome(WAIT, WaitBody.decode(outcome.body).mark_settled().encode())
        return outcome
    if outcome.kind in (FAIL, MISMATCHED):
        failure = FailureBody.decode(outcome.body)
        # ``is_futile`` recognizes the permanent failures that tq itself causes, such as a result that is too large to
        # store. The application did not choose to give up, so the task may continue once its code is fixed.
        if failure.is_unmet is None and failure.is_permanent and is_futile(failure.error.type):
            return AttemptOutcome(outcome.kind, failure._replace(is_unmet=False).encode())
    return outcome


def _is_last(context: DurableContext, failure: FailureBody) -> bool:
    return failure.is_permanent or bool(failure.is_last) or has_used_attempts(context)


def _account_for_waits(failure: FailureBody, error: BaseException, step_log: StepLog) -> FailureBody:
    """Return the failure to report for a durable task, given the outcomes of its waits.

    If the task fails only because awaited tasks have failed, the failure is permanent, since an automatic retry would
    raise the same errors. ``is_unmet`` then tells the broker that retrying the awaited tasks could still help, unless
    one of them failed deliberately, as with ``Fatal``.
    """
    if step_log.waits.is_from_waits(error):
        is_final = any(cause.is_final for cause in step_log.waits.failures_causing(error))
        failure = failure._replace(is_permanent=True, retry_after_ms=None, is_unmet=None if is_final else True)
    with step_log.writer.lock:
        if step_log.errors.has_expired_wait(error):  # A retry would not wait again, and would only delay the cleanup.
            failure = failure._replace(is_permanent=True, retry_after_ms=None)
    return failure


def _record_failed_tasks(error: BaseException, step_log: StepLog) -> None:
    """Record which awaited tasks have caused the task's last failure, so that a manual retry retries them first."""
    causes = step_log.waits.failures_causing(error)
    # Include the awaited tasks that have failed, but whose errors the function never received.
    undelivered = step_log.waits.undelivered_failures() if causes else []
    for record in [*[cause.record for cause in causes if cause.record is not None], *undelivered]:
        step_log.append(record, continues=False)
