"""Finds the tasks whose backoff a bulk retry of scheduled tasks ends early, as after an outage.

The search follows the due timers, so it reads no finished task. A task that it has moved lies behind its position.
"""

from tq.model.enums import EventKind
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts import history
from tq.statemachine.commands import Timer
from tq.statemachine.tasks import start_times
from tq.statemachine.tasks.task import Task
from tq.statemachine.tasks.transitions import emit, reschedule
from tq.store import keys
from tq.store.txn import ReadTxn


def timer_range(due_ms: int) -> tuple[bytes, bytes]:
    """Return the key range of the timers of the scheduled tasks that are due after ``due_ms``."""
    return keys.timers_until(Timer.DUE, due_ms)[1], bytes((Timer.DUE + 1,))


def is_candidate(txn: ReadTxn, task: Task, as_of_ms: int) -> bool:
    """Return whether a scheduled task waits only for the backoff of an attempt that had started by ``as_of_ms``."""
    return (
        task.started_ms <= as_of_ms
        and not task.is_awaiting_predecessor
        and start_times.read_update(txn, task) <= as_of_ms
        and history.is_in_backoff(txn, task)
    )


def make_due(ctx: ApplyContext, task: Task, due_ms: int) -> None:
    """Shorten a task's backoff. Its timer then makes it pending, like any other retry."""
    reschedule(ctx, task, due_ms)
    emit(ctx, EventKind.SCHEDULED, task, due_ms)
