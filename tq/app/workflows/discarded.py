"""Stops a task that builds a workflow and discards it, as happens if it lacks a ``return``."""

from __future__ import annotations

from tq.attempt.programming_errors import MISPLACED
from tq.durable.context import CURRENT
from tq.durable.operations.wrong_calls import pause_until_deploy, refuse
from tq.errors import InvalidState
from tq.runtime.discarded_result import find_discarding_frame
from tq.runtime.frames import caller_frame
from tq.util.running_task import CURRENT_STEP
from tq.verdicts import Fatal


class DiscardedWorkflow(InvalidState, Fatal):
    """A task has discarded a workflow. An automatic retry would only repeat the task's earlier effects."""


def check_submitted(name: str) -> None:
    """Stop the running task, if any, if it discards the workflow ``name`` that the caller is about to return."""
    context = CURRENT.get(None)
    if context is None or (frame := find_discarding_frame(builder := caller_frame())) is None:
        return
    step_log, is_in_step = context.step_log, CURRENT_STEP.get() is not None
    message = _describe(frame.f_code.co_name, builder.f_code.co_name, name, is_in_step=is_in_step)
    if step_log is None:
        error = DiscardedWorkflow(message, detail={MISPLACED: True})
        if context.channel is None:
            raise error
        context.stop_with(error)  # An `except Exception` block would skip the rest of its work, and hide the mistake.
    if step_log.history.is_strict and (is_in_step or not step_log.is_durable):
        pause_until_deploy(context, name, message)
    refuse(context, name, message, is_discarded=True)


def _describe(function: str, method: str, name: str, *, is_in_step: bool) -> str:
    match method:
        case "task":
            call, hint = f"{name}.task(...)", " Combine several calls with `group(calls)`."
        case "group":
            call, hint = "group(...)", ""
        case _:
            call, hint = f".{method}(...)", f" `{method}` does not change the existing workflow."
    fix = "Call its `submit()` method" if is_in_step else "Return it from the task, or call its `submit()` method"
    return f"{function}() discards the workflow that `{call}` returns, so that workflow never runs. {fix}.{hint}"
