"""Hands a task that the current code cannot replay over to the fallback workers (``attempts/fallback.py``).

A handover is not a pause: it has no pause record and no backoff, and needs no operator. It is counted in the summary of
the step log, which selects the task's lane. The task stays handed over until it pauses at a mismatch, a regular worker
extends its history, or it continues as new.

A rollback can make the current code fit such a task again. If no fallback worker can replay a history that the regular
workers have not tried, the task therefore returns to them before it pauses.

A task without steps has nothing to replay, so it is handed over if a worker rejects its arguments. If every release
rejects them, the task is postponed and eventually dies, as it would without a fallback worker.
"""

from typing import Any

from tq import limits
from tq.model.enums import Outcome, Reason
from tq.model.explain_facts import is_argument_error
from tq.model.reports import FailureBody
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts import history
from tq.statemachine.commands import Timer
from tq.statemachine.durable import pause_record, result_types, step_log
from tq.statemachine.tasks.task import Task
from tq.statemachine.tasks.transitions import must_load, to_suspended
from tq.statemachine.workflows.dependencies import resume
from tq.store import keys
from tq.store.tables import Table


def hand_over(ctx: ApplyContext, task: Task, outcome: Outcome = Outcome.PAUSE) -> bool:
    """Make a running task pending for another release, without counting its attempt. Return False if none is left."""
    result_types.on_mismatch(ctx, task)
    header = step_log.read_header(ctx.txn, task)
    route = ctx.fallbacks.choose_route(task.session, *_names_of(ctx, task), header.handovers)
    if route is not None:
        handovers = max(header.handovers, bool(route)) + 1
        step_log.set_handovers(ctx.txn, task, handovers, route, may_return=header.may_return)
    elif header.may_return and task.session in ctx.fallbacks.workers:
        step_log.set_handovers(ctx.txn, task, 0)
    else:
        return False
    # Repeated handovers would push the real attempts out of the attempt history.
    if not header.handovers and pause_record.read(ctx.txn, task.id) is None:
        history.record(ctx, task, history.PAUSED, outcome, None)
    task.attempt -= 1
    task.crashes = 0  # This run ended without a crash.
    to_suspended(ctx, task, None, Reason.DIVERGED)
    resume(ctx, task)
    return True


def hand_over_unstarted(ctx: ApplyContext, task: Task, outcome: Outcome, body: Any) -> bool:
    """Hand over a running task without steps if this outcome rejects its arguments. Return whether that happened."""
    named = task.named
    if outcome is Outcome.FAIL:
        error = FailureBody.decode(body).error.type
    elif outcome is Outcome.SNOOZE and named is not None:
        error = named.snooze_error_in(task.fence)
    else:
        return False
    # The items of a batch share one lane and one charge.
    is_batched = named is not None and named.batch_size
    if not is_argument_error(error) or task.is_cancelling or is_batched or step_log.count_records(ctx.txn, task):
        return False
    if hand_over(ctx, task, outcome):
        return True
    step_log.set_handovers(ctx.txn, task, 0)  # The next try begins with the current code again.
    return False


def on_fallback_connected(ctx: ApplyContext) -> None:
    """Begin to hand over the tasks that have already paused."""
    _continue_at(ctx, bytes(limits.ID_BYTES))


def hand_over_paused(ctx: ApplyContext, first_id: bytes) -> None:
    """Hand over the next slice of the paused tasks, which begins at ``first_id``."""
    slice_size = limits.ADVANCE_SLICE_TASKS
    rows = ctx.txn.scan(Table.KEYS, keys.pause(first_id), keys.prefix_end(keys.pause()), slice_size + 1)
    ids = [key[keys.PAUSE_ID] for key, _value in rows]
    for id in ids[:slice_size]:
        ctx.add_cost(step_log.RECORD_COST_BYTES)
        task, pause = must_load(ctx, id), pause_record.read(ctx.txn, id)
        # A try that is pending or running hands the task over by itself.
        is_waiting = pause is not None and pause.divergence.is_mismatch and pause_record.is_paused(task)
        if is_waiting and ctx.fallbacks.list_serving(*_names_of(ctx, task)):
            pause_record.clear(ctx, task)
            step_log.set_handovers(ctx.txn, task, 1, may_return=True)
            resume(ctx, task)
    if len(ids) > slice_size:
        _continue_at(ctx, ids[slice_size])


def _continue_at(ctx: ApplyContext, first_id: bytes) -> None:
    ctx.txn.put(Table.TIMERS, keys.timer(Timer.HANDOVER, ctx.time_ms, first_id), b"")


def _names_of(ctx: ApplyContext, task: Task) -> tuple[str, str]:
    return ctx.queues.names[task.queue], ctx.types.names[task.type]
