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
from tq.protocol.outcomes import Said
from tq.verdicts import Stopped, parts_of
from tq.worker.attempts.inputs import afill, fill
from tq.worker.attempts.outcomes import SAID_STOPPED, completed, raised
from tq.worker.context import CURRENT, Context, is_last
from tq.worker.durable.flush import afinish, arecall, finish, recall
from tq.worker.durable.writer import NeedsUpgrade
from tq.worker.handlers import Handler
from tq.worker.log import tell_left_out, tell_put_off, tell_unused, with_last_lines
from tq.worker.process_state import forks


def call(handler: Handler, payload: bytes, context: Context) -> Said:
    """Run a plain handler in this thread. Raises only Stopped, when it comes early or late."""
    run = copy_context().run
    run(CURRENT.set, context)
    try:
        if context.inputs is not None and not handler.reads_pages:
            fill(context)
        if context.memory is not None:
            recall(context.memory)
        result = run(handler.function, payload, context)
    except BaseException as error:  # noqa: BLE001 - the frame round users' code
        if forks.is_copy():
            forks.leave(error)
        said = _of(error, context, handler)
    else:
        if forks.is_copy():
            forks.leave(None)
        said = completed(handler.content_type, result)
    if context.memory is not None:
        said = finish(context.memory, said)
        if said[0] == COMPLETE:
            tell_unused(context)
    return with_last_lines(context, said)


async def acall(handler: Handler, payload: bytes, context: Context, cancelled: type[BaseException]) -> Said:
    """Run an ``async def`` handler in the present context. Raises only
    ``cancelled``, alone or in a group of nothing else."""
    if CURRENT.get(None) is not context:  # a runner has set it already, to see what the handler sets
        CURRENT.set(context)
    try:
        if context.inputs is not None and not handler.reads_pages:
            await afill(context)
        if context.memory is not None:
            await arecall(context.memory)
        result = await handler.function(payload, context)
    except cancelled:
        tell_left_out(context)
        raise
    except BaseExceptionGroup as group:
        _cancels, errors = group.split(cancelled)
        if errors is None:
            tell_left_out(context)
            raise
        # Also on its way out: what failed while it was cancelled is its outcome.
        said = _of(errors, context, handler)
    except BaseException as error:  # noqa: BLE001 - the frame round users' code
        if forks.is_copy():
            forks.leave(error)
        said = _of(error, context, handler)
    else:
        if forks.is_copy():
            forks.leave(None)
        said = completed(handler.content_type, result)
    if context.memory is not None:
        said = await afinish(context.memory, said)
        if said[0] == COMPLETE:
            tell_unused(context)
    return with_last_lines(context, said)


def _of(error: BaseException, context: Context, handler: Handler) -> Said:
    if context.cancelled and all(isinstance(part, Stopped) for part in parts_of(error)):
        return SAID_STOPPED
    if isinstance(error, NeedsUpgrade):
        tell_put_off(context, error)
    outcome, body = raised(error, handler.gives_up)
    if outcome == FAIL and context.memory is not None:
        failures = context.memory.waits.failures_behind(error)
        if context.memory.waits.is_from_waits(error):
            is_over = any(failure.is_over for failure in failures)
            body = [body[0], True, None] if is_over else [body[0], True, None, True]  # no other attempt would help
        if body[1] or is_last(context):  # if the task is retried, these are first
            for failure in failures:
                context.memory.write(failure.row, goes_on=False)
    return outcome, body
