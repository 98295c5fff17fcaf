"""The commands with which a running task uses named limits: LIMITS_ACQUIRE, LIMITS_SETTLE and the LIMITED outcome.

A step's request takes a position in its task's queue, and is ranked against the lanes like a pending task. If it cannot
start, it stays open. The worker then asks again, withdraws it, or releases the task. A released task is suspended like
any other, and immediately becomes pending with the request's limits and position. It thus gets the charge and a worker
together. The rows of its suspension stay, so that its other waits can still end its wait for the limits.

A *rejected call* is a task that has paused a limit. It is woken when an operator resumes that limit. Such a task sleeps
for its own delay, instead of waiting in the limit's queue. Until it is pending again, a row lists it at the limit that
it paused last. The row holds the end of the delay, after which any sleep has another cause.
"""

from typing import Any

from tq import limits
from tq.errors import InvalidRequest, TqError
from tq.model.enums import Reason, State
from tq.model.named_limits import TASK_CHARGE, AcquireOutcome, LimitUse, Settlement, check_counts, check_uses
from tq.model.reports import WaitBody
from tq.statemachine import replay_only
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts.session_state import read_leases
from tq.statemachine.batches import carrier
from tq.statemachine.commands import LimitsAcquire, LimitsSettle, Timer
from tq.statemachine.durable import suspend, suspension_record
from tq.statemachine.limits import charges, fair_lines, key_limits, task_limits
from tq.statemachine.limits.fair_lines import advance_lines
from tq.statemachine.limits.gates import Gates
from tq.statemachine.limits.limit_index import Charge, read_charge, read_charges
from tq.statemachine.tasks.task import Event, Task, read_task
from tq.statemachine.tasks.transitions import load, must_load, save, to_pending
from tq.statemachine.workflows.dependencies import resume
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

_DOUBLINGS_MAX = 32


def acquire(ctx: ApplyContext, command: LimitsAcquire) -> int | TqError:
    """Open a step's request unless it exists, and grant it if its limits allow that."""
    task = _load_running(ctx, command.id, command.fence)
    if task is None:
        return int(AcquireOutcome.STALE)
    request = read_charge(ctx.txn, task.id, command.number)
    if request is None:
        if not command.uses or ctx.named_limits.charges_by_session.get(task.session, 0) >= limits.SESSION_CHARGES_MAX:
            return int(AcquireOutcome.WAITING)
        try:
            uses = _check_step_uses(ctx, task, command.uses)
        except InvalidRequest as error:
            return error
        request = _open_request(ctx, task, uses, command.step)
        charges.save(ctx, task.id, command.number, request)
    if request.charged_ms is not None:
        return int(AcquireOutcome.GRANTED)
    charges.count_waiting(ctx, request.uses, 0)  # The limits get their timers, and the leader reviews them.
    if not command.may_start or key_limits.gates(ctx).waits(request.uses, request.place):
        return int(AcquireOutcome.WAITING)
    _grant(ctx, task, command.number, request)
    return int(AcquireOutcome.GRANTED)


def settle(ctx: ApplyContext, command: LimitsSettle) -> list[Any]:
    """End charges, with their corrections and pauses."""
    return [ctx.time_ms, [_settle(ctx, Settlement(*item)) for item in command.items]]


def wait_in_queue(ctx: ApplyContext, task: Task, wait: WaitBody) -> None:
    """Release a running task, and make it pending with its open request that can start first."""
    request = find_first_request(ctx.txn, key_limits.gates(ctx), task.id)
    # Without a request, the time 0 resumes the task immediately.
    until_ms = 0 if request is None else wait.until_ms
    suspend.suspend_task(ctx, task, wait._replace(until_ms=until_ms, has_progressed=True))
    if request is None or task.state is State.PENDING:
        return
    named = task_limits.attach(task)
    named.request, named.step, named.wake_ms = request.uses, request.step, until_ms or 0
    _priority, *position = keys.READY_POSITION.unpack(request.position)
    to_pending(ctx, task, Event.DEPENDENCY, position=(position[0], position[1]), has_turn=True)


def is_repeat(ctx: ApplyContext, task: Task, fence: int) -> bool:
    """Return whether ``wait_in_queue`` has already ended the run with this fencing token."""
    suspension = suspension_record.read(ctx.txn, task.id)
    return suspension is not None and suspension.fence == fence


def find_first_request(txn: ReadTxn, gates: Gates, id: bytes) -> Charge | None:
    """Return the open request of a running task that can start first."""
    requests = [charge for charge in read_charges(txn, id).values() if charge.charged_ms is None]

    def start_ms(request: Charge) -> int:
        waits = gates.waits(request.uses, request.place)
        return waits[0].start_ms if waits else 0

    return min(requests, key=start_ms, default=None)


def _load_running(ctx: ApplyContext, id: bytes, fence: int) -> Task | None:
    task = load(ctx, id)
    return task if task is not None and task.state is State.RUNNING and task.fence == fence else None


def _check_step_uses(ctx: ApplyContext, task: Task, value: list[list[Any]]) -> tuple[LimitUse, ...]:
    """Validate a step's limits, also together with those of its task. Raises InvalidRequest."""
    uses = check_uses("limits", value)
    own = {} if task.named is None else {use.name: use for use in task.named.own}
    held = set() if task.named is None else {use.name for use in task_limits.slot_uses(ctx, task.named)}
    for use in uses:
        if use.name in held:
            raise InvalidRequest.of(
                "limits",
                use.name,
                "a step cannot use a concurrency limit that its task holds, "
                "because it could wait for that slot forever. Remove the limit from the step or from the task",
            )
    if ctx.state_format < replay_only.ACCUMULATED_LIMITS_FORMAT:
        combined = own | {use.name: use for use in uses}
        check_counts("limits", list(combined.values()), task_limits.count_key_limits(task))
    return uses


def _open_request(ctx: ApplyContext, task: Task, uses: tuple[LimitUse, ...], step: str) -> Charge:
    """Give a step's request its position. Unless the queue has fair keys, that is its task's position."""
    if task.named is None:
        task_limits.attach(task)
        save(ctx, task)
    assert task.named is not None
    needs = (*task_limits.slot_uses(ctx, task.named), *uses)
    position = task.ready_index, task.ready_ordinal
    if task.queue in ctx.queue_settings.fair_ordinals:
        position = fair_lines.assign_position(ctx, task, needs)
    packed = keys.READY_POSITION.pack(255 - task.priority, *position)
    return Charge(uses, None, task.session, task_limits.group_of(task, needs), packed, step)


def _grant(ctx: ApplyContext, task: Task, number: int, request: Charge) -> None:
    charges.end(ctx, task.id, number, request, None)
    uses = charges.take(ctx, request.uses, request.group)
    charges.save(ctx, task.id, number, Charge(uses, ctx.time_ms, request.session))
    for name, key, _units in uses:
        if key is not None:
            key_limits.reevaluate_heads(ctx, charges.load(ctx, name, key))
    if task.queue in ctx.queue_settings.fair_ordinals:
        _priority, round_, _ordinal = keys.READY_POSITION.unpack(request.position)
        advance_lines(ctx.txn, task.queue, task.priority, [request.group], round_)


def _settle(ctx: ApplyContext, item: Settlement) -> int:
    """Apply one settlement, and return how long its task or step must wait."""
    carrier_id = carrier.find(ctx, item.id, item.fence) if item.number == TASK_CHARGE else None
    task = _load_running(ctx, item.id, item.fence) if carrier_id is None else load(ctx, carrier_id)
    if task is None:
        return 0
    delay_ms = 0 if item.pause is None else _pause(ctx, task, item, *item.pause)
    # A batch's error may belong to any of its items, so only the limit keeps it.
    if item.error and not (named := task_limits.attach(task)).batch_size:
        named.snooze_fence, named.snooze_error = task.fence, item.error
        save(ctx, task)
    charge = read_charge(ctx.txn, task.id, item.number)
    if charge is None:
        return delay_ms
    is_refunded = item.is_unused or item.pause is not None
    if is_refunded and item.number == TASK_CHARGE and task.named is not None and task.named.paid:
        task_limits.on_refund(task.named, () if item.is_unused else [name for name, units in item.used if units])
        save(ctx, task)
    refunds = {use.name: 0 for use in charge.uses} if is_refunded else {}
    charges.end(ctx, task.id, item.number, charge, None if item.is_unused else refunds | dict(item.used))
    has_progressed = not is_refunded and not item.error and charge.charged_ms is not None
    if has_progressed and task.named is not None and (task.named.pauses or task.named.snooze_error):
        task.named.pauses, task.named.snooze_error = 0, ""
        save(ctx, task)
    return delay_ms


def _pause(ctx: ApplyContext, task: Task, item: Settlement, name: str, key: str | None, duration_ms: int) -> int:
    """Close a limit on behalf of a task, and return the task's own delay.

    The delay doubles with each pause that the task starts. Otherwise a call that is always rejected would pause the
    limit again as soon as it opens, and stop all other tasks.
    """
    limit, named = charges.load(ctx, name, key), task_limits.attach(task)
    if limit.paused_until_ms <= ctx.time_ms:
        named.pauses = min(named.pauses + 1, _DOUBLINGS_MAX)
        is_old_format = ctx.state_format < replay_only.SNOOZE_ERRORS_FORMAT
        if not is_old_format:
            limit.rejections, limit.error = limit.rejections + 1, item.error
    limit.paused_until_ms = max(limit.paused_until_ms, ctx.time_ms + min(duration_ms, limits.LIMIT_PAUSE_MS_MAX))
    key_limits.reevaluate_heads(ctx, limit)
    delay_ms = max(duration_ms, min(duration_ms << max(0, named.pauses - 1), limits.LIMIT_SNOOZE_MS_MAX))
    if item.number == TASK_CHARGE:
        named.snooze_ms = delay_ms
    _add_rejected_call(ctx, task, limit.id, delay_ms)
    save(ctx, task)
    return delay_ms


# ---- Rejected calls ----


def _add_rejected_call(ctx: ApplyContext, task: Task, limit: bytes, delay_ms: int) -> None:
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


def is_rejected_call(txn: ReadTxn, id: bytes) -> bool:
    """Return whether a running task has paused a limit that was not resumed since. Its worker polls for that."""
    task = read_task(txn, id)
    return task is not None and task.named is not None and bool(task.named.paused_limit)


def wake_rejected_calls(ctx: ApplyContext, limit: bytes) -> None:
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
