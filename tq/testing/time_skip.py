"""How a test waits for a task: weeks pass at once.

A real client asks a broker every half minute whether the task has ended. Here nobody needs to ask before the next thing
that is due, so the wait *leaps* there; the task's end ends the leap.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import attrs

from tq import limits
from tq.client.effects import Operation, Pause, T
from tq.client.ids import TaskId, to_bytes
from tq.errors import NotFound, TqError
from tq.model.enums import FINAL_STATE_NAMES
from tq.statemachine.commands import Timer
from tq.statemachine.views import queries
from tq.testing.quiescence import BACKGROUND_TIMERS
from tq.testing.runtime import SimRuntime

if TYPE_CHECKING:
    from tq.testing.client import SimulatedDriver

POLLS_BEFORE_SKIP: Final = 2  # a short wait is as a real one


@attrs.frozen
class TimeSkip(Pause):
    """Let time pass until it ``is_over``, or so long."""

    is_done: Callable[[], bool]


def wait_with_skips(
    shell: SimulatedDriver, world: SimRuntime, verb: Operation[T], id: TaskId, timeout: float | None
) -> Operation[T]:
    """What ``verb`` does, which waits for this task. Without a time-out it ends when all is calm."""
    with shell.waiting(timeout):
        return (yield from _wait(shell, world, verb, to_bytes("id", id), timeout))


def _wait(
    shell: SimulatedDriver, world: SimRuntime, verb: Operation[T], id: bytes, timeout: float | None
) -> Operation[T]:
    began_ms = world.now_ms
    end_ms = None if timeout is None else began_ms + round(timeout * 1000)
    was_calm = False
    asks = 0
    try:
        step = next(verb)
        while True:
            try:
                if timeout is None:
                    is_calm = shell.is_quiescent_since(began_ms)
                    if is_calm and was_calm:  # asked once more since: it may have ended just then
                        shell.check_quiescence(began_ms)
                    was_calm = is_calm
                value = yield step
                asks += 1
                leap_ms = _skippable_ms(world, end_ms) if asks >= POLLS_BEFORE_SKIP else 0
                if leap_ms > limits.WAIT_MS_MAX:
                    yield TimeSkip(leap_ms, lambda: has_finished(world, id))
            except TqError as error:
                step = verb.throw(error)
            else:
                step = verb.send(value)
    except StopIteration as stop:
        result: T = stop.value
        return result


def _skippable_ms(world: SimRuntime, end_ms: int | None) -> int:
    """How long nothing is due, but what tidies up. 0: that is not known."""
    leader = world.leader()
    if leader is None:
        return 0
    broker = world.broker(leader)
    settings = broker.replica.applier.machine.settings
    due = [queries.next_due_ms(broker.txn, kind, settings) for kind in Timer if kind not in BACKGROUND_TIMERS]
    first_ms = min((at_ms for at_ms in due if at_ms is not None), default=None)
    if first_ms is None:
        return 0
    quiet_ms = first_ms - broker.replica.log_time.now_ms()
    return quiet_ms if end_ms is None else min(quiet_ms, end_ms - world.now_ms - 1)  # it is asked once more before


def has_finished(world: SimRuntime, id: bytes) -> bool:
    leader = world.leader()
    if leader is None:
        return False
    try:
        return queries.get_task(world.broker(leader).txn, id, 0)["state"] in FINAL_STATE_NAMES
    except NotFound:
        return True
