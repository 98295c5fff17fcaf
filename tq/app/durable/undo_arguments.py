"""Reports a compensation that cannot receive the arguments of the work that it reverses."""

from __future__ import annotations

from typing import Final

from tq.errors import InvalidRequest

RESOURCE_ADVICE: Final = (
    "A compensation is a task that receives all of its step's arguments, so they must be serializable and fit its "
    "parameters. To use a resource, make the step a method of the resource's class, and give the compensation its own "
    "`resource()` parameter."
)


def check_undo(work_name: str, undo: object) -> None:
    """Raise ``InvalidRequest`` if the compensation of a step or child that is about to start is not a task.

    A declaration is not checked, because its module must still import, and because a lazy proxy may not resolve yet.
    """
    if not hasattr(undo, "spec"):
        advice = f"Declare the compensation of {work_name} with `@app.task`"
        raise InvalidRequest.of("undo", undo, f"must be a task, because a worker runs it later. {advice}")


def unfit_arguments_error(step_name: str, undo_name: str, cause: InvalidRequest) -> InvalidRequest:
    """Return the error for a step whose arguments its compensation has rejected with ``cause``."""
    return InvalidRequest(
        f"cannot start step {step_name}, because its compensation {undo_name} cannot receive its arguments: "
        f"{cause.message.removesuffix('.')}. {RESOURCE_ADVICE}",
        detail=cause.detail,
    )
