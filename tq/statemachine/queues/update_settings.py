"""QUEUE_SET: change what was decided for a queue. Judged as a whole, remembered by its operation id.

Nothing is granted from a paused queue; what runs goes on, and submissions are taken. When it is
resumed, all that is ready in it can be claimed at once: the leader is told of it as if it had entered
pending now, and wakes as many parked claims.
"""

from __future__ import annotations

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


def update_settings(entry: ApplyContext, command: QueueSet) -> object:
    """Answer the settings that the queue has then. A queue need not have had a task."""
    known = find_response(entry, command.operation, Op.QUEUE_SET)
    if known is not None:
        return known
    number = entry.queues.numbers.get(command.queue)
    before = DEFAULT if number is None else entry.queue_settings.get(number)
    try:
        check_name("queue", command.queue)
        check_name("by", command.by, limits.KEY_CHARS_MAX)
        after = apply_changes(before, command.changes, command.by, entry.time_ms, entry.format)
    except (InvalidRequest, Unsupported) as error:
        return error
    if after != before:
        refused = _save_settings(entry, command, before, after)
        if refused is not None:
            return refused
    answer = after.to_view()
    save_response(entry, command.operation, Op.QUEUE_SET, answer)
    return answer


def _save_settings(
    entry: ApplyContext, command: QueueSet, before: QueueSettings, after: QueueSettings
) -> TqError | None:
    if command.queue not in entry.queues.numbers and not entry.queues.has_capacity(1):
        return name_limit_error("queue", command.queue)
    number = entry.queues.intern(entry.txn, command.queue)
    was_limited = number in entry.queue_settings.limited
    entry.queue_settings.put(entry.txn, number, after)
    if was_limited or number in entry.queue_settings.limited:
        entry.changed_limit_queues.add(number)
    if before.rate != after.rate:
        queue_limits.set_rate(entry, number, after.rate)
    if after.wait_max_ms is None:
        entry.txn.delete(Table.KEYS, keys.late(number))
    if (before.key_concurrency, before.key_rate) != (after.key_concurrency, after.key_rate):
        key_limits.apply_queue_settings(entry, keys.U32.pack(number))
    if before.pause != after.pause:
        if after.pause is not None:
            _emit(entry, EventKind.QUEUE_PAUSED, number, [command.by, after.pause.reason])
        else:
            _emit(entry, EventKind.QUEUE_RESUMED, number, [command.by])
            _wake_claims(entry, number)
    old, new = before.to_view(), after.to_view()
    others = {name: new.get(name) for name in {**old, **new} if name != "paused" and old.get(name) != new.get(name)}
    if others:
        _emit(entry, EventKind.QUEUE_SET, number, [command.by, others])
    return None


def _wake_claims(entry: ApplyContext, number: int) -> None:
    """All that is ready in the queue can be claimed from now on; what entered pending in this entry is part of it.
    Sorted: the order in memory is that of a node's life."""
    for type_ in sorted(entry.ready_index.types_by_queue.get(number, ())):
        pair = (number, type_)
        entry.newly_ready[pair] = entry.ready_index.counts_by_lane[pair]


def _emit(entry: ApplyContext, kind: EventKind, number: int, extra: object) -> None:
    entry.events.add(int(kind), NO_TASK, number, NO_TYPE, 0, extra)
