"""Stops a task at a call that would skip or repeat work, such as a step without ``await``."""

from __future__ import annotations

from collections.abc import Coroutine
from functools import partial
from types import FrameType
from typing import TYPE_CHECKING, Any, Final

from tq.errors import InvalidState
from tq.runtime.discarded_result import Discarded, is_result_discarded, notify_if_dropped
from tq.util.running_task import CURRENT_STEP
from tq.util.warn_once import OnceLogger
from tq.verdicts import Stopped
from tq.worker.attempts.programming_errors import MISPLACED
from tq.worker.context import AttemptContext

if TYPE_CHECKING:
    from tq.worker.durable.call_sites import CallSite

_OLD_MISTAKES: Final = OnceLogger()


def refuse(
    context: AttemptContext,
    name: str,
    message: str,
    site: CallSite | None = None,
    *,
    can_raise: bool = True,
    is_discarded: bool = False,
) -> None:
    """Stop a task at a mistake in its call of ``name``. ``site`` defaults to the application's current line.

    A strict history pauses. Any other history may already depend on the mistake, so it is only logged. Code that is not
    replayed, as in a step or in a task without a history, receives ``InvalidState``.

    After a call that ``is_discarded``, the code can continue to its next operation, which lets running steps finish.
    """
    from tq.worker.durable.call_sites import current_site  # A process that only submits tasks needs neither.
    from tq.worker.durable.error_pause import pause_at

    step_log, error, site = context.step_log, InvalidState(message, detail={MISPLACED: True}), site or current_site()
    is_replayed = step_log is not None and CURRENT_STEP.get() is None
    if step_log is not None and is_replayed and step_log.history.is_strict:
        # A blocking call cannot wait for running steps, so a task group would cancel them at every try on a timer.
        is_bug = can_raise and not is_discarded and not step_log.is_idle()
        if pause_at(step_log, name, error, site=site, is_bug=is_bug) and context.channel is not None:
            context.channel.suspend(context)
        if can_raise and (step_log.is_idle() or not is_discarded):
            raise Stopped
    elif can_raise and (step_log is None or step_log.history.is_strict):
        raise error
    else:
        _OLD_MISTAKES.warn((context.type, name, site), "tq: in task %s at %s, %s", context.type, site, message)


def check_submitted(context: AttemptContext, name: str, caller: FrameType) -> None:
    """Refuse the call if the frame ``caller`` discards the result of ``name.task(...)``, which submits nothing."""
    if is_result_discarded(caller) is Discarded.YES:
        message = (
            f"the result of `{name}.task(...)` is discarded, so nothing was submitted. Await it, or call its "
            "`result()` or `submit()` method."
        )
        refuse(context, name, message, is_discarded=True)


def check_awaited(context: AttemptContext, name: str, caller: FrameType, coroutine: Coroutine[Any, Any, Any]) -> bool:
    """Refuse the call if ``caller`` discards the coroutine of the step ``name``. Return whether it may do so."""
    discarded = is_result_discarded(caller)
    if discarded is Discarded.YES:
        coroutine.close()
        refuse(context, name, _describe_unawaited(name), is_discarded=True)
    elif discarded is Discarded.PERHAPS:
        notify_if_dropped(caller, coroutine, partial(refuse, context, name, _describe_unawaited(name), can_raise=False))
    return discarded is not Discarded.NO


def check_all_awaited(context: AttemptContext) -> None:
    """Refuse to complete a task whose function has returned without awaiting one of its steps."""
    if context.step_log is not None and (forgotten := context.step_log.unstarted_steps.find_forgotten()) is not None:
        refuse(context, forgotten.name, _describe_unawaited(forgotten.name), forgotten.site)


def _describe_unawaited(name: str) -> str:
    return f"step {name} was never awaited, so it did not run. Write `await {name}(...)` in an `async def` function."
