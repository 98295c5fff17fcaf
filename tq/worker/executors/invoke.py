"""The frame round users' code: whatever a handler does, an outcome comes out.

This is the one place where everything is caught: what handlers raise is data for us. Passed on are only
``Stopped``, which is our own order and becomes STOPPED, and the loop's ``cancelled``, which belongs to who cancelled.

A copy of this process that a handler made by ``fork`` ends here: the answer is its parent's.

Each job has a context (``contextvars``) of its own, in which ``current()`` is set; what the handler sets ends with it.
Threads and child processes go from job to job, so a plain handler is run in a copy. The loops see to it for coroutines,
each in its way.
"""

from __future__ import annotations

from contextvars import copy_context

from tq.model.enums import COMPLETE, FAIL
from tq.protocol.outcomes import AttemptOutcome
from tq.verdicts import Stopped, parts_of
from tq.worker.attempts.inputs import afetch_all_inputs, fetch_all_inputs
from tq.worker.attempts.outcomes import STOPPED_OUTCOME, outcome_of_error, outcome_of_result
from tq.worker.context import CURRENT, Context, is_last_attempt
from tq.worker.durable.flush import afinish_run, aload_history, finish_run, load_history
from tq.worker.durable.writer import NeedsUpgrade
from tq.worker.handlers import Handler
from tq.worker.log import report_dropped_lines, warn_needs_upgrade, warn_unused_steps, with_last_lines
from tq.worker.process_state import forks


def invoke(handler: Handler, payload: bytes, context: Context) -> AttemptOutcome:
    """Run a plain handler in this thread. Raises only Stopped, when it comes early or late."""
    run = copy_context().run
    run(CURRENT.set, context)
    try:
        if context.inputs is not None and not handler.reads_pages:
            fetch_all_inputs(context)
        if context.memory is not None:
            load_history(context.memory)
        result = run(handler.function, payload, context)
    except BaseException as error:  # noqa: BLE001 - the frame round users' code
        if forks.is_forked():
            forks.exit_process(error)
        said = _failure_outcome(error, context, handler)
    else:
        if forks.is_forked():
            forks.exit_process(None)
        said = outcome_of_result(handler.content_type, result)
    if context.memory is not None:
        said = finish_run(context.memory, said)
        if said[0] == COMPLETE:
            warn_unused_steps(context)
    return with_last_lines(context, said)


async def ainvoke(handler: Handler, payload: bytes, context: Context, cancelled: type[BaseException]) -> AttemptOutcome:
    """Run an ``async def`` handler in the present context. Raises only
    ``cancelled``, alone or in a group of nothing else."""
    if CURRENT.get(None) is not context:  # a runner has set it already, to see what the handler sets
        CURRENT.set(context)
    try:
        if context.inputs is not None and not handler.reads_pages:
            await afetch_all_inputs(context)
        if context.memory is not None:
            await aload_history(context.memory)
        result = await handler.function(payload, context)
    except cancelled:
        report_dropped_lines(context)
        raise
    except BaseExceptionGroup as group:
        _cancels, errors = group.split(cancelled)
        if errors is None:
            report_dropped_lines(context)
            raise
        # Also on its way out: what failed while it was cancelled is its outcome.
        said = _failure_outcome(errors, context, handler)
    except BaseException as error:  # noqa: BLE001 - the frame round users' code
        if forks.is_forked():
            forks.exit_process(error)
        said = _failure_outcome(error, context, handler)
    else:
        if forks.is_forked():
            forks.exit_process(None)
        said = outcome_of_result(handler.content_type, result)
    if context.memory is not None:
        said = await afinish_run(context.memory, said)
        if said[0] == COMPLETE:
            warn_unused_steps(context)
    return with_last_lines(context, said)


def _failure_outcome(error: BaseException, context: Context, handler: Handler) -> AttemptOutcome:
    if context.cancelled and all(isinstance(part, Stopped) for part in parts_of(error)):
        return STOPPED_OUTCOME
    if isinstance(error, NeedsUpgrade):
        warn_needs_upgrade(context, error)
    outcome, body = outcome_of_error(error, handler.gives_up)
    if outcome == FAIL and context.memory is not None:
        failures = context.memory.waits.failures_causing(error)
        if context.memory.waits.is_from_waits(error):
            is_over = any(failure.is_final for failure in failures)
            body = [body[0], True, None] if is_over else [body[0], True, None, True]  # no other attempt would help
        if body[1] or is_last_attempt(context):  # if the task is retried, these are first
            for failure in failures:
                context.memory.append(failure.record, continues=False)
    return outcome, body
