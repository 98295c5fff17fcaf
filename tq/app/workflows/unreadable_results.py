"""Pauses a task that cannot decode a result that it receives, because another release may have returned that result."""

from typing import Final

from tq.app.workflows.result_conversion import is_undecodable
from tq.attempt.outcomes import outcome_of_error
from tq.durable.operations.pauses import is_skipped, note_unreadable_input, pause_unless_skipped
from tq.durable.operations.submit_records import record_early_submissions
from tq.errors import InvalidRequest
from tq.model.divergence import INPUT_KEY, STREAMED_INPUT_KEY
from tq.protocol.outcomes import AttemptOutcome
from tq.verdicts import Fatal
from tq.worker.context import AttemptContext
lazy from tq.durable.run import aload_history, load_history, stopping_outcome

_SOURCE: Final = "the preceding task"


def pause_at_input(context: AttemptContext, error: InvalidRequest) -> None:
    """Pause a task whose function cannot be called, unless the error has another cause than the code.

    A task that has accepted the result earlier pauses as for its other arguments, which cannot be skipped.
    """
    if not is_undecodable(error):
        return
    step_log = context.ensure_step_log()
    if not step_log.size.records or (INPUT_KEY in step_log.history.unreadable_notes and not step_log.is_rerun):
        if not step_log.is_unwinding:  # The function has never been called, so it has nothing to clean up.
            pause_unless_skipped(step_log, INPUT_KEY, _SOURCE, error)
        raise Fatal(error.message) from error  # `BadArguments` would pause it again.


# ---- A parameter that receives a group's results page by page ----


def pause_at_streamed_input(context: AttemptContext, error: InvalidRequest) -> None:
    """Pause a task in its loop. Return if the loop must raise the error instead."""
    if is_undecodable(error) and not (context.step_log is not None and context.step_log.is_unwinding):
        if context.early_submissions:  # With a history, the next try does not repeat them.
            record_early_submissions(context)
        pause_unless_skipped(context.ensure_step_log(), STREAMED_INPUT_KEY, _SOURCE, error)


def has_paused_at_streamed_input(context: AttemptContext) -> bool:
    """Return whether to decode all results first, so that a try does not repeat the effects of the earlier ones."""
    log = context.step_log
    has_paused = log is not None and STREAMED_INPUT_KEY in log.history.unreadable_notes
    return log is not None and has_paused and not (log.is_unwinding or is_skipped(log, STREAMED_INPUT_KEY))


# ---- A batch's items, which pause without stopping the batch ----


def pause_item(context: AttemptContext, error: InvalidRequest) -> AttemptOutcome:
    """Return the outcome of an item that cannot decode its result, once the row of its pause is stored."""
    step_log = context.ensure_step_log()
    load_history(step_log)
    note_unreadable_input(step_log, INPUT_KEY, _SOURCE, error)
    step_log.writer.flush()
    return _find_outcome(context, error)


async def apause_item(context: AttemptContext, error: InvalidRequest) -> AttemptOutcome:
    """Like ``pause_item``, for an ``async def`` function."""
    step_log = context.ensure_step_log()
    await aload_history(step_log)
    note_unreadable_input(step_log, INPUT_KEY, _SOURCE, error)
    await step_log.writer.aflush()
    return _find_outcome(context, error)


def _find_outcome(context: AttemptContext, error: InvalidRequest) -> AttemptOutcome:
    step_log = context.ensure_step_log()
    return outcome_of_error(Fatal(error.message)) if step_log.divergence is None else stopping_outcome(step_log)
