"""The worker's side of ``continue_as_new``, which ends the current run and restarts the task with new arguments."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NoReturn

from tq import limits
from tq.errors import InvalidState, NotInHandler, PayloadTooLarge
from tq.verdicts import parts_of
from tq.worker.attempts.outcomes import Continuation
from tq.worker.context import CURRENT
from tq.worker.durable.branches import CURRENT_STEP

if TYPE_CHECKING:
    from tq.app.definition import Definition


class ContinueAsNew(BaseException):
    """Unwinds the task function. It is not an ``Exception``, so that the function's error handlers ignore it."""

    def __init__(self, continuation: Continuation) -> None:
        super().__init__("the task continues as new")
        self.continuation = continuation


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
    raise ContinueAsNew(Continuation(content_type, payload))


def find_continuation(error: ContinueAsNew | BaseExceptionGroup[BaseException]) -> Continuation:
    """Return the next run's arguments from the ``ContinueAsNew`` exception that ended the task function.

    The exception may be inside an exception group. If the group has other errors too, those are raised, so that the
    attempt fails. Continuing would discard the step history, and with it every trace of those errors.
    """
    if isinstance(error, ContinueAsNew):
        return error.continuation
    continuations, others = error.split(ContinueAsNew)
    if continuations is None:
        raise error
    if others is not None:
        raise others from None
    return next(part.continuation for part in parts_of(continuations) if isinstance(part, ContinueAsNew))


def warn_if_self_duplicate(id: bytes) -> None:
    """Warn, once per attempt, if the running task's submission was dropped as a duplicate of that same task.

    ``id`` is the existing task of which the submission was a duplicate. A task may try to repeat forever by submitting
    its successor. If both have the same unique key, the successor is dropped, and the repetition would stop unnoticed.
    """
    context = CURRENT.get(None)
    if context is not None and context.id_bytes == id and not context.side_state.has_duplicated_itself:
        from tq.worker.log import warn_self_duplicate  # Submit-only installations lack structlog.

        context.side_state.has_duplicated_itself = True
        warn_self_duplicate(context)
