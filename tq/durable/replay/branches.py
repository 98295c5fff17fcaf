"""Tracks which concurrent branch of a durable task calls each step, and which step errors that branch has seen.

A *branch* is a trio task, an asyncio task or a thread that runs part of the task's function.

A step's error is *handled*, and therefore final, as soon as code that saw the error continues to another step. That
code may have taken a different path because of the error, and replays must take the same path. Any other error is
retried by the next attempt. A checked history records all errors, and lists the unhandled ones when an attempt fails.
An unchecked one records only handled errors.

An error has been seen by the branch that *holds* it, and by the branches that the holder has started since. The holder
is the branch in which the error was raised. After that branch finishes and the error propagates, the holder is its
parent. A step therefore does not record a sibling's error, which may be about to cancel both of them.

- Trio reports which task started which. A nursery propagates its tasks' errors after all of its tasks have finished.
- An asyncio task starts with a copy of its parent's context variables, which identifies the parent. Its error
  propagates only after something retrieves the exception. A task that started other tasks before its own first step is
  identified by the stack frames that the error has passed through, or because it was waiting for the error's task.
  The tasks that it starts afterwards are identified because it waits for them too.
- An error that was raised in a thread has been seen once it is raised again outside that thread.

A branch that was cancelled has also seen the cause, which may be a sibling's failure. If such a branch continues, all
pending errors are recorded with its cancellation. Otherwise a replay would wait forever to be cancelled.
"""

import inspect
import sys
import threading
from collections.abc import Callable, Iterator
from contextvars import ContextVar, copy_context
from itertools import count
from types import FrameType
from typing import Any, Final

import attrs

from tq.runtime.frames import current_frames
from tq.util.event_loop import current_loop_library, current_loop_task
from tq.util.running_task import CURRENT_CONTEXT as CURRENT_CONTEXT
from tq.util.running_task import CURRENT_STEP as CURRENT_STEP
from tq.util.running_task import REPLAYED_STEP_LOG as REPLAYED_STEP_LOG
from tq.verdicts import Stopped, parts_of
lazy from tq.runtime.asyncio_tasks import futures_waiting_for, has_unretrieved_exception

PREVIOUS_STEP_KEY: Final[ContextVar[bytes]] = ContextVar("tq_before", default=b"")
"""The key of this branch's previous step. A new branch inherits the value that its parent had when it started."""
IS_HANDLING_SIGNAL: Final[ContextVar[bool]] = ContextVar("tq_handling_signal", default=False)
"""Whether this branch has received a signal and not waited for another one since. A new branch inherits the value."""
STARTED_OPERATIONS: Final[ContextVar[tuple[list[str], ...]]] = ContextVar("tq_started", default=())
"""Lists that collect the names of the durable operations which this branch and its descendants start."""


_sequence: Final = count(1)


@attrs.define(eq=False)
class Branch:
    """A trio task, asyncio task or thread that runs part of a durable task's function.

    Attributes:
        parent: The branch that started this one. None for the function itself, or if the parent is unknown.
        task: The trio or asyncio task. None for a thread, whose branch lasts for one call.
        sequence: Orders the creation of branches and pending errors relative to each other.
    """

    parent: Branch | None = None
    task: Any = None
    sequence: int = attrs.field(factory=lambda: next(_sequence))
    has_called_step: bool = False


@attrs.frozen(eq=False)
class PendingError:
    """A step's error or cancellation that the task function has not handled yet.

    Attributes:
        key: The key of the operation.
        name: The name of the operation.
        record: The step record to write if code that saw the error continues. Empty if it needs no record.
        extras: The extras of that record.
        branch: The branch in which the step ran.
        frames: The stack frames that the error can pass through within that branch.
        existing_tasks: The asyncio tasks that existed when the error was raised. Some of them get their ``Branch`` only
            later, at their first step, so ``sequence`` cannot order them.
        waiting_tasks: The asyncio tasks that were waiting for ``branch`` when the error was raised, nearest first.
        is_replaceable: Whether a probe may replace the error where the operation raises it (``blocks.py``). A ``def``
            function could wait forever for a thread or event loop that ``Stopped`` has ended.
    """

    key: bytes
    name: str
    is_step: bool
    record: bytes
    extras: dict[str, Any]
    error: BaseException
    branch: Branch
    is_cancelled: bool
    frames: frozenset[FrameType]
    existing_tasks: frozenset[Any]
    waiting_tasks: tuple[Any, ...]
    is_replaceable: bool = True
    sequence: int = attrs.field(factory=lambda: next(_sequence))


_BRANCH: Final[ContextVar[Branch | None]] = ContextVar("tq_branch", default=None)


def current_branch(parent: Branch | None = None) -> Branch:
    """Return the caller's branch, creating it on first use. ``parent`` applies if no branch was inherited.

    A new trio or asyncio task inherits its creator's branch through a context variable, and makes that its parent.
    """
    task = current_loop_task()
    branch = _BRANCH.get()
    if branch is None or branch.task is not task:
        branch = Branch(branch or parent, task)
        _BRANCH.set(branch)
    return branch


def run_in_new_branch[T](function: Callable[[], T]) -> T:
    """Call a task function in a copy of the current context, in which no step is running or has run yet.

    ``tq.testing`` can run one task's function inside another's, on the same stack. The inner function would otherwise
    inherit the context variables that track the outer function's steps.
    """

    def run() -> T:
        enter_function()
        return function()

    return copy_context().run(run)


def enter_function() -> None:
    """Reset the step tracking before a task function starts, so that it does not inherit that of other code."""
    _BRANCH.set(None)
    PREVIOUS_STEP_KEY.set(b"")
    CURRENT_STEP.set(None)
    IS_HANDLING_SIGNAL.set(False)


def enter_thread(parent: Branch | None) -> None:
    """Give the calling thread its own branch.

    The caller must be running in its own copy of the context variables, so that the parent is unaffected.
    """
    _BRANCH.set(Branch(parent))


def create_stop_error() -> BaseException:
    """Return the exception that stops a branch which outlived its task function.

    On asyncio this is ``CancelledError``, because asyncio logs any other exception that nobody retrieves.
    """
    return sys.modules["asyncio"].CancelledError() if current_loop_library() == "asyncio" else Stopped()


def is_cancellation(error: BaseException) -> bool:
    """Return whether the error consists only of cancellations by the current event loop."""
    loop = current_loop_library()
    if loop is None:
        return False
    cancelled_type = sys.modules["trio"].Cancelled if loop == "trio" else sys.modules["asyncio"].CancelledError
    return all(isinstance(part, cancelled_type) for part in parts_of(error))


def reachable_frames(error: BaseException) -> frozenset[FrameType]:
    """Return the frames that the error has passed through, plus those it will pass here if it is not caught."""
    return frozenset([*traceback_frames(error), *current_frames()])


def traceback_frames(error: BaseException) -> Iterator[FrameType]:
    """Yield the stack frames that the error has passed through."""
    trace = error.__traceback__
    while trace is not None:
        yield trace.tb_frame
        trace = trace.tb_next


def errors_seen_by(branch: Branch, pending: list[PendingError]) -> list[PendingError]:
    """Return the errors in ``pending`` that have reached ``branch``, which is about to call another step.

    If one of them is a cancellation, all are returned, because any of them may have caused it.
    """
    seen = [error for error in pending if _has_seen(branch, error)]
    return list(pending) if any(error.is_cancelled for error in seen) else seen


def _has_seen(branch: Branch, pending: PendingError) -> bool:
    """Return whether ``branch`` holds the error, or was started by its holder afterwards.

    ``step_errors.py`` has an index that preselects the errors to check here. If you add a case that returns True,
    that index must cover it too.
    """
    origin = pending.branch
    if origin is branch:
        return True
    # Only trio tasks have a `parent_nursery`.
    if hasattr(origin.task, "parent_nursery"):
        return _is_at_or_below(branch, _find_trio_holder(origin.task))
    # Follow the error upwards through the asyncio tasks that have finished. A branch without a `task` is a thread.
    holder: Branch | None = origin
    while holder is not None and (holder.task is None or holder.task.done()):
        if holder.task is None:
            if not was_reraised_elsewhere(pending):
                break
        elif has_unretrieved_exception(holder.task):
            return False
        holder = holder.parent
    if holder is branch:
        return True
    # Before its first step, a branch is unknown to tq, so the tasks that it started do not list it as a parent.
    # It has received the error if it was waiting for the origin, or if the traceback shows that.
    if holder is not origin and _is_nearest_waiter(branch, pending):
        return True
    # That waiting task may continue only in new tasks. Those have seen the error even if it was never raised again, as
    # happens when a finished task caught it, or when it arrived in an exception group.
    if holder is not origin and _was_started_by_nearest_waiter(branch, pending):
        return True
    if not branch.has_called_step and _has_reached_current_stack(pending.error):
        return True
    # An error from a thread has left all known branches, so the code that waited for the thread has seen it.
    if holder is None and origin.task is None:
        return True
    # Find the nearest ancestor that existed when the error was raised. If that is the holder, then the holder started
    # this branch after the error. Both are None if the holder has not called a step.
    existing_ancestor = next(
        (
            ancestor
            for ancestor in ancestry(branch)
            if ancestor.sequence < pending.sequence or ancestor.task in pending.existing_tasks
        ),
        None,
    )
    # A holder other than the origin must also have received the error, which its traceback shows.
    return existing_ancestor is holder and (holder is origin or was_reraised_elsewhere(pending))


def _is_nearest_waiter(branch: Branch, pending: PendingError) -> bool:
    """Return whether the coroutine ``branch`` is the next asyncio task that a step's error propagates to."""
    return branch.task is not None and branch.task is _nearest_waiter(pending)


def _nearest_waiter(pending: PendingError) -> Any:
    """Return the nearest unfinished asyncio task that was waiting for the error's branch, or None."""
    return next((task for task in pending.waiting_tasks if not task.done()), None)


def _was_started_by_nearest_waiter(branch: Branch, pending: PendingError) -> bool:
    """Return whether the task that was waiting for the error's branch has started ``branch`` since the error.

    ``branch`` must represent the caller. Only its first step is considered, because its starter may see errors later.
    """
    if branch.has_called_step or branch.task in pending.existing_tasks:
        return False
    starter = find_starter(waiting_asyncio_tasks(), pending.existing_tasks)
    return starter is not None and starter is _nearest_waiter(pending)


def find_starter(waiting_tasks: tuple[Any, ...], existing_tasks: frozenset[Any]) -> Any:
    """Return the task in ``existing_tasks`` that started a newer asyncio task, directly or indirectly, or None.

    Asyncio does not record which task started which. The starter is taken to be the nearest of ``waiting_tasks``, the
    tasks that wait for the new one, that already existed.
    """
    return next((task for task in waiting_tasks if task in existing_tasks), None)


def waiting_asyncio_tasks() -> tuple[Any, ...]:
    """Return the asyncio tasks that are waiting for the calling one, nearest first. Outside asyncio, there are none."""
    if current_loop_library() != "asyncio":
        return ()
    _caller, *futures = futures_waiting_for(current_loop_task())
    # Only tasks have `get_coro`. Plain futures, such as those of `gather`, are left out.
    return tuple(future for future in futures if hasattr(future, "get_coro"))


def is_concurrent(branch: Branch, other: Branch) -> bool:
    """Return whether ``branch`` is unfinished, and is neither an ancestor nor a descendant of ``other``.

    The result is False for a thread, which has no ``task`` whose state could be checked.
    """
    return (
        branch.task is not None
        and branch not in ancestry(other)
        and other not in ancestry(branch)
        and not _has_finished(branch.task)
    )


def _has_finished(task: Any) -> bool:
    # Only a trio task has a `parent_nursery`. It has no `done` method, so its coroutine is inspected.
    if hasattr(task, "parent_nursery"):
        return inspect.getcoroutinestate(task.coro) == inspect.CORO_CLOSED
    return bool(task.done())


def current_asyncio_tasks() -> frozenset[Any]:
    return frozenset(sys.modules["asyncio"].all_tasks()) if current_loop_library() == "asyncio" else frozenset()


def ancestry(branch: Branch | None) -> Iterator[Branch]:
    """Yield the branch and then its ancestors, nearest first."""
    while branch is not None:
        yield branch
        branch = branch.parent


def _find_trio_holder(task: Any) -> Any:
    """Return the trio task that holds an error from ``task``, or None while a nursery awaits its other tasks."""
    while _has_finished(task):
        nursery = task.parent_nursery
        # A nursery is listed in `child_nurseries` until it has exited and raised its tasks' errors.
        if nursery is None or nursery in nursery.parent_task.child_nurseries:
            return None
        task = nursery.parent_task
    return task


def _is_at_or_below(branch: Branch, ancestor_task: Any) -> bool:
    """Return whether ``branch`` runs in the trio task ``ancestor_task``, or in a task that descends from it.

    A branch that is a thread has no trio task, so the task that started the thread is used.
    """
    task = next((ancestor.task for ancestor in ancestry(branch) if ancestor.task is not None), None)
    while task is not None:
        if task is ancestor_task:
            return True
        task = None if task.parent_nursery is None else task.parent_nursery.parent_task
    return False


def was_reraised_elsewhere(pending: PendingError) -> bool:
    """Return whether a step's error has left the branch that ran the step, and was raised in a waiting one.

    ``pending.frames`` has every frame that the error can pass through where the step ran, so any other frame in its
    traceback belongs to other code.
    """
    return not pending.frames.issuperset(traceback_frames(pending.error))


def _has_reached_current_stack(error: BaseException) -> bool:
    return not set(traceback_frames(error)).isdisjoint(current_frames())


def has_ended(branch: Any) -> bool:
    """Return whether a thread or an asyncio task has ended. A trio task does not tell."""
    if isinstance(branch, threading.Thread):
        return not branch.is_alive()
    return hasattr(branch, "done") and bool(branch.done())
