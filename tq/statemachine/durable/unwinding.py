"""Runs a task again during its cleanup, so that the steps in its open ``finally`` and ``with`` blocks run.

An ENDING row in the step log tells the worker to *unwind* the function (``tq/durable/replay/unwinding.py``). Meanwhile
the task passes through the ordinary states, with attempts of its own, and ``Task.is_unwinding`` marks it. Whatever
would finish it returns it to its cleanup instead (``transitions.to_final``).

Only proof that no block is open spares a task this run, so that a doubt costs a replay and never a lost cleanup. A
worker gives that proof by reporting a suspension or a final failure as *settled*.
"""

from tq import limits
from tq.model import step_record
from tq.model.enums import Feature, Reason
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts import history, overrun_record
from tq.statemachine.durable import cleanup_record, step_log
from tq.statemachine.durable.cleanup_record import Cleanup, Progress, Unwinding
from tq.statemachine.log_formats import UNWINDING_FORMAT
from tq.statemachine.tasks import withdrawals
from tq.statemachine.tasks.task import Event, Task
from tq.statemachine.tasks.transitions import to_scheduled
from tq.statemachine.workflows import inputs
from tq.statemachine.workflows.dependencies import resume
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn


def is_due(ctx: ApplyContext, task: Task, cleanup: Cleanup) -> bool:
    """Return whether a task in cleanup may still have open blocks."""
    if ctx.state_format < UNWINDING_FORMAT or cleanup.unwinding is not None or not task.fence:
        return False
    txn, header = ctx.txn, step_log.read_header(ctx.txn, task)
    if header.is_settled or header.is_undone or inputs.read_delegate(txn, task.id) is not None:
        return False
    last_row = step_log.read_last_record(txn, task)
    ctx.read_bytes += len(last_row)
    return last_row != step_record.SETTLED_ROW and not step_log.has_prelude(txn, task.id)


def start(ctx: ApplyContext, task: Task, cleanup: Cleanup) -> None:
    """Queue the task for its unwinding, or continue its cleanup if it is not to unwind."""
    txn, number = ctx.txn, step_log.count_records(ctx.txn, task)
    # The replay probably repeats a crash that has preceded the first step, so one more crash ends it.
    has_crashed_early = cleanup.reason == Reason.POISON and not step_log.has_steps(txn, task)
    is_skipped = withdrawals.skips_unwinding(txn, task) or _has_only_older_workers(ctx, task)
    if is_skipped or not step_log.append_ending(ctx, task):
        unwinding = Unwinding(int(Progress.SKIPPED if is_skipped else Progress.FAILED))
        cleanup_record.write(txn, task.id, cleanup._replace(unwinding=unwinding))
        cleanup_record.queue_slice(ctx, task.id)
        return
    unwinding = Unwinding(int(Progress.RUNNING), number, task.attempt, task.attempts_max, task.crashes, task.snoozes)
    cleanup_record.write(txn, task.id, cleanup._replace(unwinding=unwinding))
    txn.put(Table.KEYS, keys.unwinding(task.id), b"")
    task.attempt, task.crashes, task.snoozes = 0, ctx.settings.crashes_max - 1 if has_crashed_early else 0, 0
    task.attempts_max, task.ended_ms = limits.UNWINDING_ATTEMPTS, cleanup.started_ms
    if task.named is not None:
        task.named.is_resumed = True
    due_ms = cleanup.started_ms + ctx.settings.lease_ms if _may_be_running(txn, task, cleanup) else 0
    if due_ms > ctx.time_ms:
        to_scheduled(ctx, task, Event.DEPENDENCY, due_ms)
    else:
        resume(ctx, task)


def _may_be_running(txn: ReadTxn, task: Task, cleanup: Cleanup) -> bool:
    """Return whether a worker may still be running a step, which its own cleanup must not overtake."""
    if overrun_record.find(txn, overrun_record.TASK + task.id) is not None:
        return True
    return cleanup.may_be_running and history.read_last_end(txn, task)[0] == history.CRASHED


def _has_only_older_workers(ctx: ApplyContext, task: Task) -> bool:
    """Return whether workers for the task are connected, and none can unwind it, as during a rolling upgrade."""
    type_, has_worker = ctx.types.names[task.type], False
    for session in ctx.sessions.values():
        if type_ in session.types:
            if Feature.UNWINDS in session.features:
                return False
            has_worker = True
    return has_worker
