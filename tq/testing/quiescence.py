"""Who waits in vain: whether anything is still going to happen in a world, for waits that have no time-out."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from tq.statemachine.commands import Timer
from tq.statemachine.views import queries
from tq.testing.runtime import World

CALM_MS: Final = 60_000  # so long without anything that could happen: then nothing will
TIDIES_UP: Final = frozenset(
    {Timer.RETENTION, Timer.TOMBSTONE, Timer.OPERATION, Timer.RESULT_TTL, Timer.KEPT, Timer.GROUP_KEPT, Timer.CRON}
)


@contextmanager
def waiting_for_ever(world: World) -> Iterator[None]:
    """Round a wait without a time-out."""
    world.endless += 1
    try:
        yield
    finally:
        world.endless -= 1


def is_calm(world: World) -> bool:
    """Nothing runs, and nothing will happen by time: what has not ended now never will."""
    leader = world.leader()
    coroutines = sum(loop.busy for loop in world.loops.values())
    if world.plain.queued or (coroutines and not _waits_in_vain(world)):
        return False
    if leader is None:
        return True
    broker = world.broker(leader)
    if queries.jobs_unfinished(broker.txn) or queries.has_news(broker.txn):
        return False
    settings = broker.replica.applier.machine.settings
    timers = [queries.next_due_ms(broker.txn, kind, settings) for kind in Timer if kind not in TIDIES_UP]
    return len(broker.leadership.leases) == len(world.plain.stack) + coroutines and all(
        at_ms is None for at_ms in timers
    )


def _waits_in_vain(world: World) -> bool:
    """A handler asks, and all coroutines wait without a time-out, as the test does. So
    one is told, and the test by its end."""
    if not (world.is_in_handler or world.turns.is_late):
        return False
    loops = list(world.loops.values())
    handlers = 1 + world.turns.late_waiting + sum(actor.sleeping for actor in world.actors)
    tests = max(1, len(world.ends))
    is_all = handlers >= sum(loop.busy for loop in loops) and handlers + tests <= world.endless
    return is_all and all(loop.is_stuck for loop in loops)
