"""Detects that nothing more will happen in a simulation, so that a wait without a timeout fails instead of hanging."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Final, Protocol

from tq.statemachine.commands import Timer
from tq.statemachine.views import queries
from tq.testing.lasting_pauses import LASTING_PAUSE_MS, wakes_only_lasting_pauses
from tq.testing.runtime import SimRuntime

QUIESCENCE_MS: Final = 60_000  # How long a wait lasts before it is checked for quiescence.
BACKGROUND_TIMERS: Final = frozenset(
    {Timer.RETENTION, Timer.TOMBSTONE, Timer.OPERATION, Timer.RESULT_TTL, Timer.KEPT, Timer.GROUP_KEPT, Timer.CRON}
    | {Timer.RECOUNT, Timer.REFERENCES, Timer.RETIRED_QUEUE}
)
"""Timers for cleanup and schedules, which do not count as something that a wait could be waiting for."""


class WaitMonitor(Protocol):
    """The methods of ``SimulatedDriver`` that detect a wait that would never end."""

    def waiting(self, timeout: float | None) -> AbstractContextManager[None]: ...

    def is_quiescent_since(self, started_ms: int) -> bool: ...

    def check_quiescence(self, started_ms: int) -> None: ...


@contextmanager
def waiting_without_timeout(runtime: SimRuntime) -> Iterator[None]:
    """Count the caller as waiting without a timeout during the block. If everyone waits like that, it is a deadlock."""
    runtime.untimed_waits += 1
    try:
        yield
    finally:
        runtime.untimed_waits -= 1


def is_quiescent(runtime: SimRuntime, started_ms: int) -> bool:
    """Return whether nothing in the simulation can make progress, so that unfinished tasks will never finish.

    Running async handlers count as progress unless they are deadlocked. Without a leader, the brokers can do no work,
    so only the handlers are checked. The tries of paused tasks count as progress until the caller's wait, which began
    at ``started_ms``, has given them time to recover. The test may have fixed their code just before that wait.
    """
    leader = runtime.leader()
    async_attempt_count = sum(loop.attempt_count for loop in runtime.loops.values())
    if runtime.sync_handlers.queued or (async_attempt_count and not _is_deadlocked(runtime)):
        return False
    if leader is None:
        return True
    broker = runtime.broker(leader)
    if queries.list_unfinished_jobs(broker.txn) or queries.has_workflow_work(broker.txn):
        return False
    if broker.leadership.claims.batch_waits.has_timer:
        return False
    settings = broker.replica.applier.machine.settings
    ignored = BACKGROUND_TIMERS
    if runtime.now_ms - started_ms >= LASTING_PAUSE_MS and wakes_only_lasting_pauses(broker.txn):
        ignored |= {Timer.WAKE}
    timers = [queries.next_due_ms(broker.txn, kind, settings) for kind in Timer if kind not in ignored]
    # Any lease beyond those of the blocked handlers can still expire or be used, which would be progress.
    blocked_handler_count = len(runtime.sync_handlers.stack) + async_attempt_count
    return len(broker.leadership.leases) == blocked_handler_count and all(at_ms is None for at_ms in timers)


def _is_deadlocked(runtime: SimRuntime) -> bool:
    """Return whether the calling task handler, all other handlers and the test are waiting without a timeout.

    None of them can then continue. The deadlock error must be raised in a handler, so that the test sees it as that
    task's failure. The result is therefore always False if the test itself calls this. A thread that enters the
    simulation while another thread is running it (a *secondary caller*) counts as a handler.
    """
    if not (runtime.is_in_handler or runtime.scheduler.is_secondary_caller):
        return False
    loops = list(runtime.loops.values())
    # Count the caller, the other handlers' threads that are waiting, and the handlers' coroutines that are waiting.
    waiting_handler_count = (
        1 + runtime.scheduler.waiting_secondary_caller_count + sum(actor.sleeping for actor in runtime.actors)
    )
    test_wait_count = max(1, len(runtime.async_deadlines))  # An async test can wait in several coroutines.
    # The waiting handlers must cover all running async attempts, and none of the waits may have a timeout.
    is_everyone_waiting = (
        waiting_handler_count >= sum(loop.attempt_count for loop in loops)
        and waiting_handler_count + test_wait_count <= runtime.untimed_waits
    )
    return is_everyone_waiting and all(loop.is_stuck for loop in loops)
