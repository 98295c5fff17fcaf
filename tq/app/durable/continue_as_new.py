"""The worker's side of ``continue_as_new``, which ends the current run and restarts the task with new arguments."""

from __future__ import annotations

from typing import Any, NoReturn

from tq import limits
from tq.app.definition import Definition
from tq.app.durable.early_submits import record_early_submissions
from tq.app.durable.passed_ids import find_ids
from tq.errors import InvalidState, NotInHandler, PayloadTooLarge
from tq.model.enums import RUN_HEADER
from tq.util.event_loop import current_loop_task
from tq.worker.attempts.outcomes import Continuation
from tq.worker.context import CURRENT, Context
from tq.worker.durable.branches import CURRENT_STEP, is_cancellation
from tq.worker.durable.continuation import ContinueAsNew, request_continuation
from tq.worker.durable.retry_check import CHECK


def continue_as_new(definition: Definition, args: tuple[Any, ...], kwargs: dict[str, Any]) -> NoReturn:
    """Validate the next run's arguments, and raise ``ContinueAsNew``."""
    context, name = CURRENT.get(None), definition.name
    if context is None:
        raise NotInHandler(f"cannot call `{name}.continue_as_new()` outside a running task. Submit the task instead.")
    if CURRENT_STEP.get() is not None:
        raise InvalidState("cannot call `continue_as_new()` inside a step. Move the call into the task function.")
    if context.type != name:
        raise InvalidState(
            f"cannot continue {context.type} as {name}: a task keeps its type. To hand over to another task, return "
            f"`{name}.task(...)`."
        )
    content_type, payload = definition.encode_call(args, kwargs)
    if len(payload) > limits.PAYLOAD_BYTES_MAX:
        raise PayloadTooLarge.of("payload", len(payload), limits.PAYLOAD_BYTES_MAX, "the arguments of the next run")
    continuation = Continuation(content_type, payload)
    if CHECK.get() is None:  # Otherwise the function only replays a failed attempt, and the retry follows.
        passed_ids = find_ids((args, kwargs))
        # A run without steps needs a history too, if it may be passing on a child of its own or of an earlier run.
        early_count = len(context.early_submissions or ())
        if passed_ids and (early_count or RUN_HEADER in context.headers) and early_count < limits.STEP_LOG_ROWS_MAX:
            record_early_submissions(context)
        request_continuation(context, continuation, passed_ids)
    raise ContinueAsNew(continuation)


def find_other_error(error: BaseException, context: Context) -> BaseException | None:
    """Return what remains of the exception that ended the task function without the effects of ``continue_as_new``.

    Any other error in an exception group fails the attempt. Continuing would discard the step history, and with it
    every trace of that error.
    """
    request = context.continue_request
    if request is None:
        return error
    if isinstance(error, BaseExceptionGroup):
        continuations, others = error.split(ContinueAsNew)
        return error if continuations is None else others
    if request.has_cancelled_function and is_cancellation(error) and not context.cancelled:
        return error if current_loop_task().uncancel() else None  # Something else may have cancelled the function too.
    return None if isinstance(error, ContinueAsNew) else error
