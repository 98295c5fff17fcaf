"""The QUEUE_SET command, which changes a queue's settings atomically and is deduplicated by its operation ID.

A paused queue grants nothing, but its running tasks continue and it accepts submissions. When it is resumed, its ready
tasks are reported to the leader as newly ready, which wakes that many waiting claims.
"""

from tq import limits
from tq.errors import InvalidRequest, TqError, Unsupported
from tq.model.enums import EventKind
from tq.model.task_spec import check_name
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import Op, QueueSet
from tq.statemachine.limits import key_limits, queue_limits
from tq.statemachine.queues.interning import name_limit_error
from tq.statemachine.queues.queue_settings import DEFAULT, QueueSettings, apply_changes
from tq.statemachine.results import NO_TASK, NO_TYPE
from tq.statemachine.tasks.retry_purge import find_response, save_response
from tq.store import keys
from tq.store.tables import Table


def update_settings(ctx: ApplyContext, command: QueueSet) -> object:
    """Apply the changes, and return the queue's resulting settings or an error. The queue need not exist yet."""
    saved_response = find_response(ctx, command.operation, Op.QUEUE_SET)
    if saved_response is not None:
        return saved_response
    number = ctx.queues.numbers.get(command.queue)
    before = DEFAULT if number is None else ctx.queue_settings.get(number)
    try:
        check_name("queue", command.queue)
        check_name("by", command.by, limits.KEY_CHARS_MAX)
        after = apply_changes(before, command.changes, command.by, ctx.time_ms, ctx.format)
    except (InvalidRequest, Unsupported) as error:
        return error
    if after != before:
        rejection = _save_settings(ctx, command, before, after)
        if rejection is not None:
            return rejection
    response = after.to_view()
    save_response(ctx, command.operation, Op.QUEUE_SET, response)
    return response


def _save_settings(ctx: ApplyContext, command: QueueSet, before: QueueSettings, after: QueueSettings) -> TqError | None:
    """Store a queue's changed settings, update the limits that depend on them, and emit events.

    Returns an error if the queue is new and the cluster has reached its limit on queue names.
    """
    if command.queue not in ctx.queues.numbers and not ctx.queues.has_capacity(1):
        return name_limit_error("queue", command.queue)
    number = ctx.queues.intern(ctx.txn, command.queue)
    # `limited` holds the queues that have a concurrency or rate limit. If this queue has or had one, note that its
    # limits must be evaluated again.
    was_limited = number in ctx.queue_settings.limited
    ctx.queue_settings.put(ctx.txn, number, after)
    if was_limited or number in ctx.queue_settings.limited:
        ctx.changed_limit_queues.add(number)
    if before.rate != after.rate:
        queue_limits.set_rate(ctx, number, after.rate)
    # Without ``wait_max``, the counter that priority aging keeps for this queue is not needed.
    if after.wait_max_ms is None:
        ctx.txn.delete(Table.KEYS, keys.late(number))
    if (before.key_concurrency, before.key_rate) != (after.key_concurrency, after.key_rate):
        key_limits.apply_queue_settings(ctx, keys.U32.pack(number))
    if before.pause != after.pause:
        if after.pause is not None:
            _emit(ctx, EventKind.QUEUE_PAUSED, number, [command.by, after.pause.reason])
            # The queue's lanes lose their head starts at named limits, which can open the lanes of other queues.
            ctx.named_limits.lanes.changed.update(ctx.named_limits.lanes.by_queue.get(number, ()))
        else:
            _emit(ctx, EventKind.QUEUE_RESUMED, number, [command.by])
            _wake_claims(ctx, number)
    old, new = before.to_view(), after.to_view()
    # Report the other changed settings in one event. Pausing and resuming have their own events above.
    changes = {name: new.get(name) for name in {**old, **new} if name != "paused" and old.get(name) != new.get(name)}
    if changes:
        _emit(ctx, EventKind.QUEUE_SET, number, [command.by, changes])
    return None


def _wake_claims(ctx: ApplyContext, number: int) -> None:
    """Report the ready tasks of a resumed queue. The lanes are sorted so that all nodes produce the same order."""
    for lane in sorted(ctx.ready_index.lanes_by_queue.get(number, ())):
        queue_lane = (number, lane)
        ctx.result.ready[queue_lane] = ctx.ready_index.counts_by_lane[queue_lane]


def _emit(ctx: ApplyContext, kind: EventKind, number: int, extra: object) -> None:
    """Emit an event about the queue with this ``number``. ``extra`` holds the event's details.

    The event concerns no task, so its task ID, task type and fencing token (0) are placeholders.
    """
    ctx.events.add(int(kind), NO_TASK, number, NO_TYPE, 0, extra)
