"""Who waits in vain: whether anything is still going to happen in a world, for waits that have no time-out."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from tq.statemachine.commands import Timer
from tq.statemachine.views import queries
from tq.testing.runtime import SimRuntime

QUIESCENCE_MS: Final = 60_000  # so long without anything that could happen: then nothing will
BACKGROUND_TIMERS: Final = frozenset(
    {Timer.RETENTION, Timer.TOMBSTONE, Timer.OPERATION, Timer.RESULT_TTL, Timer.KEPT, Timer.GROUP_KEPT, Timer.CRON}
)


@contextmanager
def waiting_without_timeout(world: SimRuntime) -> Iterator[None]:
    """Round a wait without a time-out."""
    world.untimed_waits += 1
    try:
        yield
    finally:
        world.untimed_waits -= 1


def is_quiescent(world: SimRuntime) -> bool:
    """Nothing runs, and nothing will happen by time: what has not ended now never will."""
    leader = world.leader()
    coroutines = sum(loop.attempt_count for loop in world.loops.values())
    if world.sync_handlers.queued or (coroutines and not _is_deadlocked(world)):
        return False
    if leader is None:
        return True
    broker = world.broker(leader)
    if queries.list_unfinished_jobs(broker.txn) or queries.has_workflow_work(broker.txn):
        return False
    settings = broker.replica.applier.machine.settings
    timers = [queries.next_due_ms(broker.txn, kind, settings) for kind in Timer if kind not in BACKGROUND_TIMERS]
    return len(broker.leadership.leases) == len(world.sync_handlers.stack) + coroutines and all(
        at_ms is None for at_ms in timers
    )


def _is_deadlocked(world: SimRuntime) -> bool:
    """A handler asks, and all coroutines wait without a time-out, as the test does. So
    one is told, and the test by its end."""
    if not (world.is_in_handler or world.scheduler.is_late):
        return False
    loops = list(world.loops.values())
    handlers = 1 + world.scheduler.late_waiting_count + sum(actor.sleeping for actor in world.actors)
    tests = max(1, len(world.async_deadlines))
    is_all = handlers >= sum(loop.attempt_count for loop in loops) and handlers + tests <= world.untimed_waits
    return is_all and all(loop.is_stuck for loop in loops)
