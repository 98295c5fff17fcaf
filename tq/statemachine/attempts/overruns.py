"""Keeps the keys and limits of an attempt that the broker has ended, until its handler has ended too.

A timeout, a deadline and the end of a cancellation's grace period end an attempt on time, but a worker cannot stop a
thread that is blocked in a call. The task changes its state as usual, and an *overrun* takes over everything that keeps
other work from running alongside the attempt: its order key, its unique key, its schedule, and its slots of all
concurrency limits. The task's own retry waits like any other task. The task's unwinding waits too, for up to one lease.
An attempt without any of these has no overrun.

An overrun ends when its worker reports that the handler has ended, when heartbeats no longer list it
(``broker/leader/overrun_watch.py``), or with its session. It can outlive its task.

Rejected alternative: leaving the task running until its handler ends. A hung call would then also delay the timeout's
error, the task's hook and its alerts.
"""

from tq.model.enums import CRON_HEADER, Feature, State
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts import overrun_record as record
from tq.statemachine.attempts.overrun_record import Overrun
from tq.statemachine.commands import OverrunsEnd
from tq.statemachine.durable import cleanup_record
from tq.statemachine.limits import charges, key_limits
from tq.statemachine.limits.definitions import limit_id
from tq.statemachine.limits.limit_index import Charge
from tq.statemachine.log_formats import OVERRUNS_FORMAT, UNWINDING_FORMAT
from tq.statemachine.schedules import crons
from tq.statemachine.tasks import stopping_holders
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import NO_LIMIT, Task
from tq.statemachine.tasks.transitions import load, read_spec, reschedule, wake_successors
from tq.store import keys
from tq.store.txn import ReadTxn


def begin(ctx: ApplyContext, task: Task) -> None:
    """Let an overrun take over what a task holds, before the broker ends its attempt."""
    if ctx.state_format < OVERRUNS_FORMAT or task.state is not State.RUNNING:
        return
    if Feature.OVERRUNS not in ctx.sessions[task.session].features:
        return
    if (early_report := record.read(ctx.txn, task.session, task.fence)) is not None:
        record.delete(ctx.txn, early_report)
        return
    overrun = Overrun(
        task.session, task.fence, task.id, task.started_ms, ctx.time_ms, ctx.types.name_of(task.type), task.worker
    )
    resources = []
    if task.limits is not None and task.limits.order != NO_LIMIT:
        resources.append(record.order_key(task.limits.order))
    if task.limits is not None and task.limits.slots != NO_LIMIT:
        resources.append(record.CONCURRENCY_KEY + task.limits.slots)
        key_limits.count_slot(ctx, task.limits.slots, 1)
    if task.named is not None:
        kept = charges.keep_slots(ctx, task)
        overrun = overrun._replace(charges=tuple([charge.pack() for charge in kept]))
        resources += [record.NAMED_LIMIT + limit_id(use.name, use.key) for charge in kept for use in charge.uses]
    if ctx.queue_settings.get(task.queue).concurrency is not None:
        resources.append(record.QUEUE + keys.queue_timer_id(task.queue))
        ctx.counts.add(keys.count_overruns(task.queue), 1)
    if task.flags & t.UNIQUE_RUNNING:
        resources.append(record.UNIQUE_KEY + task.unique_hash)
    if crons.has_any(ctx.txn) and (name := dict(read_spec(ctx, task.id).headers).get(CRON_HEADER)):
        schedule = crons.find(ctx.txn, name)
        # A task can inherit or forge the header, so only the schedule's own list proves that this is one of its runs.
        if schedule is not None and schedule.plan.overlap != "allow" and task.id in schedule.last_ids:
            resources.append(record.schedule_runs(task.type, name))
            overrun = overrun._replace(schedule=name, skipped_runs=schedule.skipped)
    if resources or (ctx.state_format >= UNWINDING_FORMAT and cleanup_record.is_requested(ctx.txn, task)):
        record.write(ctx.txn, overrun._replace(resources=(record.TASK + task.id, *dict.fromkeys(resources))))


def end_reported(ctx: ApplyContext, command: OverrunsEnd) -> None:
    """End the overruns of handlers that have ended. The worker's timer can fire first, which prevents the overrun."""
    for id, fence in command.items:
        assert isinstance(id, bytes)
        assert isinstance(fence, int)
        task = load(ctx, id)
        if task is not None and (task.state, task.session, task.fence) == (State.RUNNING, command.session, fence):
            record.write(ctx.txn, Overrun(command.session, fence, id, task.started_ms))
        else:
            end(ctx, command.session, fence)


def end(ctx: ApplyContext, session: bytes, fence: int) -> None:
    """End an attempt's overrun, if it has one."""
    if (overrun := record.read(ctx.txn, session, fence)) is None:
        return
    _release(ctx, overrun)
    task = load(ctx, overrun.id)
    if task is None or not task.is_unwinding or task.is_awaiting_predecessor:
        return
    if record.find(ctx.txn, record.TASK + task.id) is not None:  # An earlier attempt's handler is still running.
        return
    if (task.state, task.fence, task.attempt) == (State.SCHEDULED, fence, 0) and task.due_ms > ctx.time_ms:
        reschedule(ctx, task, ctx.time_ms)  # Its unwinding was waiting for this handler.


def end_all(ctx: ApplyContext, session: bytes) -> None:
    for overrun in list(record.read_all(ctx.txn, session)):
        _release(ctx, overrun)


def _release(ctx: ApplyContext, overrun: Overrun) -> None:
    record.delete(ctx.txn, overrun)
    for id in overrun.ids_of(record.CONCURRENCY_KEY):
        key_limits.count_slot(ctx, id, -1)
    for raw in overrun.charges:
        charges.give_back(ctx, Charge.unpack(raw), {})
    for id in overrun.ids_of(record.QUEUE):
        ctx.counts.add(keys.count_overruns(keys.unpack_queue(id)), -1)
    for id in overrun.ids_of(record.ORDER_KEY):
        key_limits.reopen_order_key(ctx, id)
    wake_successors(ctx, list_successors(ctx.txn, overrun))


def list_successors(txn: ReadTxn, overrun: Overrun) -> list[bytes]:
    """Return the IDs of the tasks that may be waiting for an overrun's unique key or schedule."""
    ids = [id for key_hash in overrun.ids_of(record.UNIQUE_KEY) for id in stopping_holders.list_holders(txn, key_hash)]
    if overrun.schedule and (schedule := crons.find(txn, overrun.schedule)) is not None:
        ids += schedule.last_ids
    return ids
