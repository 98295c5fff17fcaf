"""``first``, which waits for the earliest of several promises, tasks, signals and timers."""

import inspect
from collections.abc import Generator, Sequence
from datetime import datetime, timedelta
from functools import partial
from typing import Any, NamedTuple, Protocol, runtime_checkable

from tq.app.handle import TaskHandle
from tq.app.workflows.workflow import Workflow
from tq.attempt.programming_errors import misplaced_call_error
from tq.calls.effects import Effects, arun_effects, run_effects
from tq.durable.context import DurableContext
from tq.durable.operations import joins, submits
from tq.durable.operations.forgotten_work import require_await
from tq.durable.operations.race import Contender, Timers, race, task_contender
from tq.durable.operations.refused_waits import context_for_task_wait
from tq.durable.operations.sleep import parse_until
from tq.errors import InvalidRequest
from tq.runtime.frames import caller_frame
from tq.util.event_loop import current_loop_library


class First(NamedTuple):
    """The result of ``first``.

    Attributes:
        index: The position of the winner among the arguments, starting at 0.
        value: The winner's result or message. None for a timer.
    """

    index: int  # type: ignore[assignment]  # It hides `tuple.index`, which is of no use here.
    value: Any

    def __await__(self) -> Generator[Any, None, First]:
        """Return this result, so that type checkers accept ``first`` both with and without ``await``."""
        yield from ()
        return self


@runtime_checkable
class Contending(Protocol):
    """A candidate that is neither a task nor a timer, such as a signal."""

    def contend(self, context: DurableContext) -> Contender:
        """Return the object through which ``first()`` watches this candidate, and reads its value if it wins."""


Candidate = Workflow[Any] | TaskHandle[Any] | Contending | float | timedelta | datetime


def first(*candidates: Candidate) -> First:
    """Wait for the earliest of several promises, tasks, signals and timers, and return which one it was.

    Await the call in an ``async def`` function. In a ``def`` function, call it without ``await``.

    The winner is the candidate that became ready first according to the broker's clock, even if the worker checks much
    later. Every replay has the same winner. A long wait suspends the calling task. Losing tasks keep running, and a
    losing signal stays unread.

    Args:
        *candidates: The things to wait for. Each is a prepared call or promise (``approval.task(...)``), a task handle,
            a signal or a timer. A prepared call is submitted, unless the previous wait for the same object timed out or
            lost a race. The race then joins that child. A timer is a number of seconds, a ``timedelta`` or a
            timezone-aware ``datetime``. In a tie, the earlier argument wins, except that a timer loses to any other
            kind of candidate.

    Returns:
        The index of the winning argument and its value.

    Raises:
        TaskFailed: The winner is a task that failed. The other exceptions of ``TaskHandle.result`` apply too.
        InvalidRequest: There is no candidate, or one has an unsupported type.
        InvalidState: The function was called outside a task, inside a step, or without a necessary ``await``.

    Example:
        ```python
        @app.durable_task
        async def review(expense: str) -> str:
            match await first(approval.task(key=expense), timedelta(days=2)):
                case 0, approved:
                    return "approved" if approved else "rejected"
                case _:
                    return "no decision"
        ```
    """
    timers = _parse_timers(candidates)
    context = context_for_task_wait("call `first()`")
    if context is None:
        raise misplaced_call_error(
            "cannot call `first()` outside a task. To wait for handles elsewhere, use `as_completed()`."
        )
    for candidate in candidates:
        if isinstance(candidate, Workflow):
            candidate._extend()
    if not current_loop_library():
        return run_effects(_race(context, candidates, timers))
    coroutine = arun_effects(_race(context, candidates, timers))
    require_await(coroutine, "first", caller_frame())
    return coroutine  # type: ignore[return-value]  # See `First.__await__`.


def _parse_timers(candidates: Sequence[object]) -> Timers:
    """Validate the arguments of ``first()`` before any of them is submitted, and return the timers that can win."""
    if not candidates:
        raise InvalidRequest("first() needs at least one promise, task, signal or timer")
    durations, absolute_times = [], []
    for index, candidate in enumerate(candidates):
        # These are prepared calls, task handles and signals, which are not timers.
        if isinstance(candidate, (Workflow, TaskHandle, Contending)):
            continue
        if isinstance(candidate, bool) or not isinstance(candidate, (int, float, timedelta, datetime)):
            if inspect.iscoroutine(candidate):
                # Avoid Python's "never awaited" warning in addition to the error below.
                candidate.close()
            raise InvalidRequest(
                f"argument {index + 1} of first() is a {type(candidate).__name__}. Pass a prepared call such as "
                "`approval.task(...)`, a handle or a signal. For a timer, "
                "pass its duration instead of calling `sleep()`."
            )
        for_ms, until_ms = parse_until(candidate)
        if until_ms is None:
            durations.append((for_ms or 0, index))
        else:
            absolute_times.append((until_ms, index))
    return Timers(min(durations, default=None), min(absolute_times, default=None))


def _race(context: DurableContext, candidates: Sequence[Candidate], timers: Timers) -> Effects[First]:
    """Run a ``first()`` call or its replay, and return the argument index and the value of the earliest candidate.

    Candidates that are not submitted yet, such as ``approval.task(...)``, are submitted first. The tasks that this
    creates are cancelled if the caller is cancelled during the wait.
    """
    # The tasks and signals, by argument index. Timers are left out, because they have no value to read.
    contenders: dict[int, Contender] = {}
    for index, candidate in enumerate(candidates):
        if isinstance(candidate, Workflow):
            handle = yield from submits.submit_to_await(context, candidate)
            contender = task_contender(context, handle, is_own=joins.is_new_child(context, candidate, handle))
            contenders[index] = contender._replace(on_loss=partial(joins.leave, context, candidate, handle))
        elif isinstance(candidate, TaskHandle):
            contenders[index] = task_contender(context, candidate, is_own=False)
        elif isinstance(candidate, Contending):
            contenders[index] = candidate.contend(context)
    return First(*(yield from race(context, candidates, contenders, timers)))
