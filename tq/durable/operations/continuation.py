"""Makes a call of ``continue_as_new`` end the whole run, whichever branch makes it, without losing work silently.

The call raises an exception, which normally unwinds the task function. Branches that nothing awaits need more:

- If such a branch makes the call, the exception ends only that branch. The function is therefore interrupted, and the
  request takes the place of its result.
- If the function ends while such a branch is handling a signal, the signal has already left the mailbox. Asyncio
  branches may therefore finish their steps first, but receive no more signals.

The next run's arguments are fixed by the call, so they would lack a signal that another branch receives while the
function is still cleaning up. Such a signal is held back, and normally stays in the mailbox.

The worker warns if the end of the run cancels a step. It also warns if an asyncio task that outlives the function, or a
branch that has received a signal, ends in a wait for anything but a signal.
"""

import sys
import threading
from collections.abc import Callable
from typing import Any, Final

from tq import limits
from tq.attempt.outcomes import Continuation, ContinueRequest
from tq.attempt.state import AttemptState
from tq.durable.context import DurableContext
from tq.durable.operations.submit_records import record_early_submissions
from tq.durable.replay.branches import (
    IS_HANDLING_SIGNAL,
    PendingError,
    create_stop_error,
    is_cancellation,
    waiting_asyncio_tasks,
)
from tq.durable.replay.sequencer import CHECK
from tq.durable.replay.warnings import warn_cut_off, warn_late_signal
from tq.model.enums import RUN_HEADER
from tq.util.event_loop import current_loop_library, current_loop_task

FINISH_MS_MAX: Final = 30_000  # How long branches may go on after the function has ended.
FINISH_IDLE_MS: Final = 250  # How long a branch may await something that is not durable between two steps.
_SETTLE_S: Final = 0.002
_POLL_S: Final = 0.05


class ContinueAsNew(BaseException):
    """Unwinds the task function. It is not an ``Exception``, so that the function's error handlers ignore it."""

    def __init__(self, continuation: Continuation) -> None:
        super().__init__("the task continues as new")
        self.continuation = continuation


def current_branch_id() -> object:
    """Return the calling trio or asyncio task, or the ID of the calling thread."""
    return current_loop_task() or threading.get_ident()


def request_continuation(
    context: DurableContext, continuation: Continuation, find_passed_ids: Callable[[], set[bytes]]
) -> None:
    """Note a call of ``continue_as_new``. The caller then raises ``ContinueAsNew``."""
    if CHECK.get() is not None:  # The function only replays a failed attempt, and the retry follows.
        return
    if context.step_log is not None:
        step_log = context.ensure_step_log()
        if step_log.is_rehearsal or step_log.is_unwinding or step_log.dismiss_if_class_loaded():
            return
    passed_ids = find_passed_ids()
    # A run without steps needs a history too, if it may be passing on a child of its own or of an earlier run.
    early_count = len(context.early_submissions or ())
    if passed_ids and (early_count or RUN_HEADER in context.headers) and early_count < limits.STEP_LOG_ROWS_MAX:
        record_early_submissions(context)
    function_branch = context.function_branch
    if context.continue_request is not None:
        return
    request = context.continue_request = ContinueRequest(
        continuation,
        passed_ids,
        is_from_branch=current_branch_id() != function_branch,
        earlier_errors=set(_list_pending_errors(context)),
    )
    # A thread has no ``cancel`` method. It is interrupted by ``check_wait`` instead.
    if request.is_from_branch and current_loop_library() == "asyncio" and hasattr(function_branch, "cancel"):
        unwound_tasks = [current_loop_task(), *waiting_asyncio_tasks()]
        if function_branch not in unwound_tasks:
            unwound_tasks[-1].add_done_callback(lambda task: _cancel_function(task, function_branch, request))


def _cancel_function(ended_task: Any, function_task: Any, request: ContinueRequest) -> None:
    """Cancel the task function, because the exception has ended a branch that the function does not await."""
    if not ended_task.cancelled() and isinstance(ended_task.exception(), Exception):
        # Retrieving the exception keeps asyncio from logging it, which is wanted only for ``ContinueAsNew``.
        message = "a branch failed after it had called continue_as_new()"
        ended_task.get_loop().call_exception_handler({"message": message, "exception": ended_task.exception()})
    if not request.has_function_ended and function_task.get_loop() is ended_task.get_loop():
        request.has_cancelled_function = function_task.cancel()


def check_wait(context: AttemptState, *, awaits_signal: bool) -> None:
    """Interrupt a durable wait that must not continue because the task continues as new."""
    request = context.continue_request
    if request is None:
        return
    if request.has_function_ended:
        if awaits_signal:
            raise create_stop_error()  # The signal stays in the mailbox for the next run.
        return
    if request.is_from_branch and current_branch_id() == context.function_branch and not _is_unwinding():
        raise ContinueAsNew(request.continuation)


def must_hold_signal(context: DurableContext, name: str) -> bool:
    """Return whether the calling coroutine must not take a signal yet, because the run is about to end.

    The delay is limited, because the function's cleanup may be waiting for this very branch. A warning is logged when
    the limit is reached.
    """
    request = context.continue_request
    if request is None or not current_loop_library() or _is_unwinding():
        return False
    check_wait(context, awaits_signal=True)
    now_ms = context.ensure_step_log().now_ms
    if request.signals_held_until_ms is None:
        request.signals_held_until_ms = now_ms + FINISH_MS_MAX
    if now_ms < request.signals_held_until_ms:
        return True
    warn_late_signal(context, name)
    return False


def _is_unwinding() -> bool:
    """Return whether the caller is in a ``finally`` block that ``ContinueAsNew`` or a cancellation is unwinding."""
    return not isinstance(sys.exception(), Exception | None)


def note_cancelled_wait(context: DurableContext, name: str) -> None:
    """Note that the calling branch was cancelled in the durable wait ``name``.

    Cancelling an idle branch is the normal way to end it. A branch that is handling a signal loses that signal.
    """
    if context.continue_request is not None and IS_HANDLING_SIGNAL.get():
        context.continue_request.cut_off_wait = name


def end_function(context: DurableContext, request: ContinueRequest) -> None:
    """Note that the function has ended, and warn if that cancelled a step or the handling of a signal."""
    request.has_function_ended = True
    for error in _list_pending_errors(context):
        if error.is_step and error.is_cancelled and error not in request.earlier_errors:
            warn_cut_off(context, error.name)
            return
    if request.cut_off_wait is not None:
        warn_cut_off(context, request.cut_off_wait)


def _list_pending_errors(context: DurableContext) -> list[PendingError]:
    if context.step_log is None:
        return []
    with context.step_log.writer.lock:
        return list(context.step_log.errors.pending)


async def finish_branches(context: DurableContext) -> None:
    """Wait until the asyncio branches that outlive the function have finished or are in a durable wait."""
    step_log = context.step_log
    if step_log is None or current_loop_library() != "asyncio":
        return
    waits, until_ms = step_log.waits, step_log.now_ms + FINISH_MS_MAX
    while not step_log.is_stopping and not step_log.sequencer.is_stopped:
        await step_log.writer.await_until(step_log.writer.is_flushed)
        # Let the branches that were just started or woken run until they block.
        await sys.modules["asyncio"].sleep(_SETTLE_S)
        busy_function, is_only_waiting = waits.find_busy_branch(), waits.is_only_waiting()
        if is_only_waiting and busy_function is None:
            return
        if step_log.now_ms >= until_ms or (is_only_waiting and waits.idle_ms >= FINISH_IDLE_MS):
            if busy_function is not None:
                warn_cut_off(context, busy_function)
            return
        await sys.modules["asyncio"].sleep(_POLL_S)


def find_other_error(error: BaseException, context: DurableContext) -> BaseException | None:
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
