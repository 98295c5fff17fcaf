"""Which branch of a function calls a step: a task of its event loop, or a thread; and which errors that code has seen.

Theory. What a step raised is remembered as soon as code that saw it goes on: it may have taken another way because of
it, and later runs must take the same one. Earlier would be wrong, too: an error that ends the attempt is one that the
next attempt shall not meet again.

Who saw an error? The branch that *holds* it: the one in which it was raised; when that has ended, the one above, once
the error got there. And those that this one began since then. So a step does not remember what a sibling raised, which
may be about to end them all.

- Trio says which task began which, and a nursery hands on what its tasks raise when all of them have ended.
- On asyncio a task begins with a copy of its parent's context variables; and somebody must
  have looked at its exception.
  A task that began others before its own first step is known by the functions which the error has passed.
- What was raised in a thread was seen when it was raised anew outside of that.

A branch that was cut off has seen why, because a sibling failed, perhaps: if it goes on, all that is remembered
with it, or a later run would wait to be cut off for ever.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterator
from contextvars import ContextVar, copy_context
from itertools import count
from types import FrameType
from typing import Any, Final, TypeVar

import attrs

from tq.util.event_loop import current_loop_library, current_loop_task
from tq.verdicts import Stopped, parts_of

PREVIOUS_STEP_KEY: Final[ContextVar[bytes]] = ContextVar("tq_before", default=b"")
"""What the last step of this branch is known by. Each begins with what its parent had done when it started it."""
CURRENT_STEP: Final[ContextVar[Callable[[], bytes] | None]] = ContextVar("tq_step", default=None)
"""The step that runs here: makes its id, for which few ask."""


T = TypeVar("T")
_sequence: Final = count(1)


@attrs.define(eq=False)
class Branch:
    """
    Attributes:
        above: what has started it; None: not known, or it is the function itself.
        task: of trio or asyncio; None: it is a thread, from one call to its end.
        number: rises; also with what is raised.
        has_gone_on: it has had a step.
    """

    parent: Branch | None = None
    task: Any = None
    sequence: int = attrs.field(factory=lambda: next(_sequence))
    has_called_step: bool = False


@attrs.frozen(eq=False)
class PendingError:
    """A step that raised, or was cut off, and is not remembered yet.

    Attributes:
        row: to be written then.
        branch: where it ran.
        frames: those that its error can pass there.
        begun: tasks of asyncio that were there then: some have their first step, and so their branch, later.
    """

    record: bytes
    error: BaseException
    branch: Branch
    is_cancelled: bool
    frames: frozenset[FrameType]
    sequence: int = attrs.field(factory=lambda: next(_sequence))
    existing_tasks: frozenset[Any] = attrs.field(factory=lambda: _current_asyncio_tasks())


_BRANCH: Final[ContextVar[Branch | None]] = ContextVar("tq_branch", default=None)


def current_branch(above: Branch | None = None) -> Branch:
    """above: what has started this thread, if nobody else knows."""
    task = current_loop_task()
    branch = _BRANCH.get()
    if branch is None or branch.task is not task:
        branch = Branch(branch or above, task)
        _BRANCH.set(branch)
    return branch


def run_in_new_branch(call: Callable[[], T]) -> T:
    """In a function that is called by another one of its worker, as tests do."""

    def begin() -> T:
        enter_function()
        return call()

    return copy_context().run(begin)


def enter_function() -> None:
    """One that has had no step yet begins here."""
    _BRANCH.set(None)
    PREVIOUS_STEP_KEY.set(b"")
    CURRENT_STEP.set(None)


def enter_thread(above: Branch | None) -> None:
    """In a context of its own."""
    _BRANCH.set(Branch(above))


def create_stop_error() -> BaseException:
    """What ends a branch that its function has left behind; asyncio has a word for that, and logs every other one."""
    return sys.modules["asyncio"].CancelledError() if current_loop_library() == "asyncio" else Stopped()


def is_cancellation(error: BaseException) -> bool:
    """By the event loop that runs here."""
    loop = current_loop_library()
    if loop is None:
        return False
    kind = sys.modules["trio"].Cancelled if loop == "trio" else sys.modules["asyncio"].CancelledError
    return all(isinstance(part, kind) for part in parts_of(error))


def reachable_frames(error: BaseException) -> frozenset[FrameType]:
    """Those that it has passed, or will here if nobody catches it."""
    return frozenset([*_traceback_frames(error), *_current_frames()])


def _traceback_frames(error: BaseException) -> Iterator[FrameType]:
    trace = error.__traceback__
    while trace is not None:
        yield trace.tb_frame
        trace = trace.tb_next


def _current_frames() -> Iterator[FrameType]:
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        yield frame
        frame = frame.f_back


def errors_seen_by(branch: Branch, waiting: list[PendingError]) -> list[PendingError]:
    """Those that code of this branch has seen, which now goes on."""
    seen = [one for one in waiting if _has_seen(branch, one)]
    return list(waiting) if any(one.is_cancelled for one in seen) else seen


def _has_seen(branch: Branch, seen: PendingError) -> bool:
    where = seen.branch
    if where is branch:
        return True
    if hasattr(where.task, "parent_nursery"):
        return _is_at_or_below(branch, _find_trio_holder(where.task))
    holder: Branch | None = where
    while holder is not None and (holder.task is None or holder.task.done()):
        if holder.task is None:
            if not _was_reraised_elsewhere(seen):
                break
        elif getattr(holder.task, "_log_traceback", False):
            return False  # nobody has looked at it
        holder = holder.parent
    if holder is branch:
        return True
    if not branch.has_called_step and _has_reached_current_stack(seen.error):
        return True
    if holder is None:
        return where.task is None
    begun = next(
        (one for one in _ancestry(branch) if one.sequence < seen.sequence or one.task in seen.existing_tasks), None
    )
    return begun is holder and (holder is where or _was_reraised_elsewhere(seen))


def is_concurrent(one: Branch, other: Branch) -> bool:
    """Whether ``one`` is known to run while ``other`` does, and neither has started the other."""
    return (
        one.task is not None
        and one not in _ancestry(other)
        and other not in _ancestry(one)
        and not _has_finished(one.task)
    )


def _has_finished(task: Any) -> bool:
    if hasattr(task, "parent_nursery"):
        return inspect.getcoroutinestate(task.coro) == inspect.CORO_CLOSED
    return bool(task.done())


def _current_asyncio_tasks() -> frozenset[Any]:
    return frozenset(sys.modules["asyncio"].all_tasks()) if current_loop_library() == "asyncio" else frozenset()


def _ancestry(branch: Branch | None) -> Iterator[Branch]:
    """It, and all above."""
    while branch is not None:
        yield branch
        branch = branch.parent


def _find_trio_holder(task: Any) -> Any:
    """The task that has what this one raised; None: its nursery still waits for others."""
    while _has_finished(task):
        nursery = task.parent_nursery
        if nursery is None or nursery in nursery.parent_task.child_nurseries:
            return None
        task = nursery.parent_task
    return task


def _is_at_or_below(branch: Branch, holder: Any) -> bool:
    """In trio's tree. A thread is where the task is that has sent it."""
    task = next((one.task for one in _ancestry(branch) if one.task is not None), None)
    while task is not None:
        if task is holder:
            return True
        task = None if task.parent_nursery is None else task.parent_nursery.parent_task
    return False


def _was_reraised_elsewhere(seen: PendingError) -> bool:
    """It was raised anew where somebody waited for the branch."""
    return not seen.frames.issuperset(_traceback_frames(seen.error))


def _has_reached_current_stack(error: BaseException) -> bool:
    """Through a function that still runs, and calls us."""
    return not set(_traceback_frames(error)).isdisjoint(_current_frames())
