"""Wakes the tasks that paused a named limit when an operator resumes it.

Such a task sleeps for its own delay, instead of waiting in the limit's queue. Until it is pending again, a row lists it
at the limit that it paused last. The row holds the end of the delay, after which any sleep has another cause.
"""

from __future__ import annotations

from tq import limits
from tq.model.enums import Reason, State
from tq.statemachine import replay_only
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts.session_state import read_leases
from tq.statemachine.commands import Timer
from tq.statemachine.limits import task_limits
from tq.statemachine.tasks.task import Event, Task, read_task
from tq.statemachine.tasks.transitions import must_load, save, to_pending
from tq.statemachine.workflows.dependencies import resume
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn


def add(ctx: ApplyContext, task: Task, limit: bytes, delay_ms: int) -> None:
    """List a running task, and the other items of its batch, at the limit that it has paused."""
    if ctx.state_format < replay_only.RESUME_WAKES_FORMAT:
        return
    named, items = task_limits.attach(task), [task]
    if named.batch_size:
        fences = range(named.batch_fence, named.batch_fence + named.batch_size)
        leases = read_leases(ctx.txn, task.session)
        items += [must_load(ctx, id) for id, fence in leases if fence in fences and id != task.id]
    for item in items:
        named = task_limits.attach(item)
        task_limits.forget_pause(ctx, item, named)
        named.paused_limit = limit
        ctx.txn.put(Table.KEYS, keys.rejected_call(limit, item.id), keys.pack_u64(ctx.time_ms + delay_ms))
        save(ctx, item)


def is_listed(txn: ReadTxn, id: bytes) -> bool:
    """Return whether a running task has paused a limit that was not resumed since. Its worker polls for that."""
    task = read_task(txn, id)
    return task is not None and task.named is not None and bool(task.named.paused_limit)


def wake(ctx: ApplyContext, limit: bytes) -> None:
    """Wake one slice of the tasks that paused a limit. The LIMIT_RESUMED timer continues with the next."""
    prefix = keys.rejected_call(limit)
    rows = ctx.txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), limits.KEY_LIMIT_SLICE_TASKS)
    for key, until_ms in rows:
        task = must_load(ctx, key[keys.REJECTED_CALL_ID])
        named = task_limits.attach(task)
        task_limits.forget_pause(ctx, task, named)
        named.pauses = 0
        if task.state is State.SCHEDULED and named.snooze_ms is not None:
            task.due_ms = _clear_delay(ctx, task)
            to_pending(ctx, task, Event.DUE)
        elif task.state is State.WAITING and task.reason == Reason.ASLEEP and keys.unpack_u64(until_ms) > ctx.time_ms:
            resume(ctx, task)
        else:
            save(ctx, task)
    if len(rows) == limits.KEY_LIMIT_SLICE_TASKS:
        ctx.txn.put(Table.TIMERS, keys.timer(Timer.LIMIT_RESUMED, ctx.time_ms, limit), b"")


def _clear_delay(ctx: ApplyContext, task: Task) -> int:
    """Move a scheduled task's timer to now, because the task's wait in its queue counts from that time."""
    ctx.txn.delete(Table.TIMERS, keys.timer(Timer.DUE, task.due_ms, task.id))
    ctx.txn.put(Table.TIMERS, keys.timer(Timer.DUE, ctx.time_ms, task.id), b"")
    return ctx.time_ms
