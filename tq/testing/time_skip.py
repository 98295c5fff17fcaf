"""Lets a test wait for a task for weeks of virtual time without polling throughout.

A real client asks the broker every 30 seconds whether the task has finished. In a simulation, nothing changes before
the next timer, so the wait skips ahead to it. The skip ends early if the task finishes.
"""

from collections.abc import Callable
from typing import Final

import attrs

from tq import limits
from tq.client.effects import Operation, Pause
from tq.client.ids import TaskId, to_bytes
from tq.client.operations.watches import Watch
from tq.client.validation import to_ms
from tq.errors import TqError
from tq.model.task_log import is_log
from tq.statemachine.attempts import values
from tq.statemachine.commands import Timer
from tq.statemachine.views import queries
from tq.testing.quiescence import BACKGROUND_TIMERS, WaitMonitor
from tq.testing.runtime import SimRuntime
from tq.util.units import Seconds, as_optional_seconds

POLLS_BEFORE_SKIP: Final = 2  # Short waits behave exactly like real ones.


@attrs.frozen
class TimeSkip(Pause):
    """An effect that advances time for ``wait_ms``, or until ``is_done`` returns True."""

    is_done: Callable[[], bool]


def wait_with_skips[T](
    driver: WaitMonitor,
    runtime: SimRuntime,
    operation: Operation[T],
    id: TaskId,
    timeout: Seconds | None,
    values_after: int | None = None,
    value_name: str | None = None,
) -> Operation[T]:
    """Run a client's wait for a task, and skip over periods of virtual time in which no timer is due.

    Without a timeout, raise ``WaitTimeout`` once nothing in the simulation can make progress. With ``values_after``,
    a skip also ends when the task has a stored value with a higher version. ``value_name`` selects one value.
    """
    timeout = as_optional_seconds(timeout)
    raw = to_bytes("id", id)

    def is_done() -> bool:
        if has_finished(runtime, raw):
            return True
        return values_after is not None and _values_version(runtime, raw, value_name) > values_after

    with driver.waiting(timeout):
        return (yield from _wait(driver, runtime, operation, is_done, timeout))


def wait_for_any_with_skips[T](
    driver: WaitMonitor, runtime: SimRuntime, operation: Operation[T], watch: Watch, wait: float | None
) -> Operation[T]:
    """Like ``wait_with_skips``, but for a wait that ends when any task of ``watch`` has finished."""
    with driver.waiting(wait):
        return (
            yield from _wait(
                driver, runtime, operation, lambda: any(has_finished(runtime, id) for id in watch.ids), wait
            )
        )


def _wait[T](
    driver: WaitMonitor,
    runtime: SimRuntime,
    operation: Operation[T],
    is_done: Callable[[], bool],
    timeout: Seconds | None,
) -> Operation[T]:
    """Pass the effects of the client's polling loop (``operation``) and their results through unchanged.

    If the broker's next timer is far away, also yield a ``TimeSkip`` between two polls.
    """
    started_ms = runtime.now_ms
    end_ms = None if timeout is None else started_ms + to_ms("timeout", timeout)
    was_quiescent = False
    polls = 0
    try:
        effect = next(operation)
        while True:
            try:
                if timeout is None:
                    is_quiescent = driver.is_quiescent_since(started_ms)
                    if (
                        is_quiescent and was_quiescent
                    ):  # The task may have just finished, so fail only at the second quiescent poll in a row.
                        # This raises `WaitTimeout` with the reason why the wait would never end.
                        driver.check_quiescence(started_ms)
                    was_quiescent = is_quiescent
                value = yield effect
                polls += 1
                skip_ms = _skippable_ms(runtime, end_ms) if polls >= POLLS_BEFORE_SKIP else 0
                # Skip only if that covers more time than one long poll. The skip ends early if the task finishes.
                # In a quiescent simulation, it would lead to a paused task's next try, which looks like progress.
                if skip_ms > limits.WAIT_MS_MAX and not (timeout is None and driver.is_quiescent_since(started_ms)):
                    yield TimeSkip(skip_ms, is_done)
            except TqError as error:
                effect = operation.throw(error)
            else:
                effect = operation.send(value)
    except StopIteration as stop:
        result: T = stop.value
        return result


def _skippable_ms(runtime: SimRuntime, end_ms: int | None) -> int:
    """Return how many virtual milliseconds a wait can skip before the broker's next timer is due.

    Timers for cleanup and for cron schedules (``BACKGROUND_TIMERS``) are ignored. The skip stops just before the wait's
    deadline ``end_ms``. The result is 0 if there is no timer or no leader.
    """
    leader = runtime.leader()
    if leader is None:
        return 0
    broker = runtime.broker(leader)
    settings = broker.replica.applier.machine.settings
    due = [queries.next_due_ms(broker.txn, kind, settings) for kind in Timer if kind not in BACKGROUND_TIMERS]
    first_ms = min((at_ms for at_ms in due if at_ms is not None), default=None)
    if first_ms is None:
        return 0
    idle_ms = first_ms - broker.replica.log_time.now_ms()
    return idle_ms if end_ms is None else min(idle_ms, end_ms - runtime.now_ms - 1)  # Leave time for one more poll.


def _values_version(runtime: SimRuntime, id: bytes, name: str | None) -> int:
    """Return the version that ``task_values`` would return for an existing task. It is 0 while there is no leader."""
    leader = runtime.leader()
    if leader is None:
        return 0
    txn = runtime.broker(leader).txn
    entries = values.read_directory(txn, queries.load_task(txn, id))
    versions = [each.version for each in entries if (each.name == name if name else not is_log(each.content_type))]
    return max(versions, default=0)


def has_finished(runtime: SimRuntime, id: bytes) -> bool:
    """Return whether the task has finished or been purged. False while there is no leader."""
    leader = runtime.leader()
    return leader is not None and queries.ended_ms_of(runtime.broker(leader).txn, id) is not None
