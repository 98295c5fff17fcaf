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
from tq.statemachine.apply_context import Entry
from tq.statemachine.commands import Op, QueueSet
from tq.statemachine.limits import key_limits, queue_limits
from tq.statemachine.queues.interning import no_room
from tq.statemachine.queues.queue_settings import DEFAULT, QueueSettings, changed
from tq.statemachine.results import NO_TASK, NO_TYPE
from tq.statemachine.tasks.retry_purge import remember, remembered
from tq.store import keys
from tq.store.tables import Table


def queue_set(entry: Entry, command: QueueSet) -> object:
    """Answer the settings that the queue has then. A queue need not have had a task."""
    known = remembered(entry, command.operation, Op.QUEUE_SET)
    if known is not None:
        return known
    number = entry.queues.numbers.get(command.queue)
    before = DEFAULT if number is None else entry.rules.of(number)
    try:
        check_name("queue", command.queue)
        check_name("by", command.by, limits.KEY_CHARS_MAX)
        after = changed(before, command.changes, command.by, entry.time_ms, entry.format)
    except (InvalidRequest, Unsupported) as error:
        return error
    if after != before:
        refused = _put(entry, command, before, after)
        if refused is not None:
            return refused
    answer = after.shown()
    remember(entry, command.operation, Op.QUEUE_SET, answer)
    return answer


def _put(entry: Entry, command: QueueSet, before: QueueSettings, after: QueueSettings) -> TqError | None:
    if command.queue not in entry.queues.numbers and not entry.queues.has_room(1):
        return no_room("queue", command.queue)
    number = entry.queues.number(entry.txn, command.queue)
    was_limited = number in entry.rules.limited
    entry.rules.put(entry.txn, number, after)
    if was_limited or number in entry.rules.limited:
        entry.limits_set.add(number)
    if before.rate != after.rate:
        queue_limits.set_rate(entry, number, after.rate)
    if after.wait_max_ms is None:
        entry.txn.delete(Table.KEYS, keys.late(number))
    if (before.key_concurrency, before.key_rate) != (after.key_concurrency, after.key_rate):
        key_limits.settings_changed(entry, keys.U32.pack(number))
    if before.pause != after.pause:
        if after.pause is not None:
            _emit(entry, EventKind.QUEUE_PAUSED, number, [command.by, after.pause.reason])
        else:
            _emit(entry, EventKind.QUEUE_RESUMED, number, [command.by])
            _wake(entry, number)
    old, new = before.shown(), after.shown()
    others = {name: new.get(name) for name in {**old, **new} if name != "paused" and old.get(name) != new.get(name)}
    if others:
        _emit(entry, EventKind.QUEUE_SET, number, [command.by, others])
    return None


def _wake(entry: Entry, number: int) -> None:
    """All that is ready in the queue can be claimed from now on; what entered pending in this entry is part of it.
    Sorted: the order in memory is that of a node's life."""
    for type_ in sorted(entry.ready.types_by_queue.get(number, ())):
        pair = (number, type_)
        entry.entered[pair] = entry.ready.pairs[pair]


def _emit(entry: Entry, kind: EventKind, number: int, extra: object) -> None:
    entry.events.add(int(kind), NO_TASK, number, NO_TYPE, 0, extra)
