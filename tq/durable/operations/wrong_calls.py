"""Stops a task at a call that would skip or repeat work, such as a direct call of a task."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final, NoReturn, cast

from tq.calls.definition import Definition
from tq.durable.context import CURRENT, DurableContext, context_outside_step
from tq.errors import InvalidState
from tq.util.running_task import CURRENT_STEP
from tq.util.warn_once import OnceLogger
from tq.verdicts import Stopped
lazy from tq.attempt.logger import warn
lazy from tq.attempt.programming_errors import MISPLACED, misplaced_call_error
lazy from tq.durable.operations.pauses import pause_at
lazy from tq.durable.replay.branches import STARTED_OPERATIONS
lazy from tq.durable.replay.call_sites import CallSite, current_site

_OLD_MISTAKES: Final = OnceLogger()


def refuse(
    context: DurableContext, name: str, message: str, site: CallSite | None = None, *, is_discarded: bool = False
) -> None:
    """Stop a task at a mistake in its call of ``name``. ``site`` defaults to the application's current line.

    A strict history pauses. Any other history may already depend on the mistake, so it is only logged. Code that is not
    replayed, as in a step or in a task without a history, receives ``InvalidState``.

    After a call that ``is_discarded``, the code can continue to its next operation, which lets running steps finish.
    """
    step_log, error, site = context.step_log, InvalidState(message, detail={MISPLACED: True}), site or current_site()
    is_replayed = step_log is not None and CURRENT_STEP.get() is None
    if step_log is not None and is_replayed and step_log.history.is_strict:
        # A blocking call cannot wait for running steps, so a task group would cancel them at every try on a timer.
        is_bug = not is_discarded and not step_log.is_idle()
        if pause_at(step_log, name, error, site=site, is_bug=is_bug) and context.channel is not None:
            context.channel.suspend(context)
        if step_log.is_idle() or not is_discarded:
            raise Stopped
    elif step_log is None or step_log.history.is_strict:
        raise error
    else:
        _OLD_MISTAKES.warn((context.type, name, site), "tq: in task %s at %s, %s", context.type, site, message)


def pause_until_deploy(context: DurableContext, name: str, message: str, site: CallSite | None) -> NoReturn:
    """Pause a task at a mistake in code that is not replayed, where each try on a timer would repeat its effects."""
    is_paused = pause_at(
        context.ensure_step_log(), name, misplaced_call_error(message), site=site or current_site(), is_bug=True
    )
    if is_paused and context.channel is not None:
        context.channel.suspend(context)
    raise Stopped


def refuse_in_thread(context: DurableContext, call: str, reason: str) -> None:
    """Pause the task if the caller is not the function's own thread. A history of 0.15.0 or earlier allows the call."""
    if context.function_thread not in (None, threading.get_ident()) and context.ensure_step_log().history.has_shields:
        refuse(context, call, f"cannot call `{call}` in a thread that the task has started, because {reason}")


# ---- Direct calls of tasks ---------------------------------------------------------------------------
# Stops a durable task that calls another task directly, outside a step, because every replay would repeat the call.
#
# A history that is not strict may already have the steps of such a call. It gets a warning instead, once a call has
# ended without starting any durable operation.


_REPEATED_CALLS: Final = OnceLogger()


def is_replayed_call(definition: Definition) -> bool:
    """Return whether each replay of the running task would repeat a direct call of this task."""
    context = context_outside_step()
    if context is None or context.step_log is None or not context.step_log.is_durable:
        return False
    # A durable task is written to be replayed. Other code that collects operations may store the outcome itself.
    return not definition.is_durable and not STARTED_OPERATIONS.get()


def call_watched[R](definition: Definition, function: Callable[[], R]) -> R:
    """Make a direct call of a task if the caller's history allows that."""
    caller = CURRENT.get()
    if definition.is_async:
        return cast("R", _await_watched(caller, definition.name, function, current_site()))
    _refuse_if_strict(caller, definition.name)
    with _watching(caller, definition.name):
        return function()


async def _await_watched(caller: DurableContext, name: str, function: Callable[[], Any], site: CallSite | None) -> Any:
    try:
        _refuse_if_strict(caller, name, site)
    except Stopped:
        await caller.ensure_step_log().finish_running_steps()
        raise
    with _watching(caller, name):
        return await function()


def _refuse_if_strict(caller: DurableContext, name: str, site: CallSite | None = None) -> None:
    if caller.ensure_step_log().history.is_strict:
        message = (
            f"task {name} is called directly, outside a step, so every replay would repeat its effects. Use its "
            "`.task(...)` to run it as a child task, or call it in a step. If all of its effects are in steps, call "
            "its `.function(...)`."
        )
        refuse(caller, name, message, site)


@contextmanager
def _watching(caller: DurableContext, name: str) -> Iterator[None]:
    operations: list[str] = []
    token = STARTED_OPERATIONS.set((*STARTED_OPERATIONS.get(), operations))
    try:
        yield
    except GeneratorExit:  # The garbage collector closes a coroutine in another context, where the token is invalid.
        raise
    except BaseException:
        STARTED_OPERATIONS.reset(token)
        raise
    STARTED_OPERATIONS.reset(token)
    if operations:
        return
    _REPEATED_CALLS.warn(
        (caller.type, name),
        "tq: durable task %s calls task %s directly, outside a step, so every replay repeats the call and its "
        "effects. Use its `.task(...)` to run it as a child task, or call it in a step. If it has no effects, call "
        "its `.function(...)` to avoid this warning.",
        caller.type,
        name,
    )


# ---- Calls that come too late to run -----------------------------------------------------------------


SKIPPED_NAMES_MAX: Final = 100


def check_not_dropped(context: DurableContext, name: str) -> None:
    """Warn if the step or wait ``name`` is reached after the task function has already returned.

    That happens in a coroutine or thread (a "branch") that the function started but did not wait for. Its remaining
    work will never be done.
    """
    waits = None if context.step_log is None else context.step_log.waits
    # This flag is set when the task function returns. It is cleared here, so that each run warns only once.
    if waits is not None and waits.reports_dropped_branch:
        waits.reports_dropped_branch = False
        hint = "await the branch before the task function returns, or cancel it if it is no longer needed."
        warn(context, "task function returned before one of its branches, which was dropped", step=name, hint=hint)


def check_not_skipped(context: DurableContext, name: str) -> None:
    """Warn if an attempt that was told to stop calls the step or submission ``name``, as a ``finally`` block does.

    A task that is suspended, is paused or has lost its lease makes the call again when it resumes. So does one that
    will unwind.
    """
    log = context.step_log
    if not context.cancelled or context.lost or log is None or log.is_stopping or log.is_dry_run:
        return
    will_unwind = log.is_durable and log.children is not None
    if not will_unwind and name not in log.skipped_names and len(log.skipped_names) < SKIPPED_NAMES_MAX:
        log.skipped_names.add(name)
        hint = (
            "in this task, no step starts after a cancellation, deadline, timeout or forced shutdown, unless the task "
            "is retried. If this step cleans up, use `@app.durable_task` without `wait_for_cleanup=False`."
        )
        warn(context, "step was skipped, because its task is being stopped", step=name, hint=hint)
