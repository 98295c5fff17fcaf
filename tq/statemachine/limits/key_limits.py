"""Who stands in READY: every pending task, but for those that a limit of a key holds up.

Theory. A task may have an order key, a concurrency key and a rate key; each belongs to its queue. An order key lets one
task pass, the first that became pending, until that has ended. The limits of the other two are open or closed. Tasks of
a queue with the same limits are a *subqueue*: they can start together or not at all. Of each subqueue, type and priority
only the first task, its *head*, may stand in READY, and does so while all of its limits are open. So READY holds what
could be granted now; a million tasks behind it cost a claim nothing, and a limit moves one task where it opens or
closes. When a head is granted, the next one takes its place in the same entry; so a claim takes one of them at a time.

A slot of a concurrency key is counted from the grant to the end of the lease, in the two places of ``statemachine/tasks/transitions.py``
where every lease begins and ends. So none is lost, whatever ends the lease. A rate is one moment
(``tq/model/rates.py``), and a timer while it holds up tasks.

Many subqueues may have one limit (one concurrency key, and a rate key for each customer). Then only the first REACH of
each type stand in READY, and others follow when one of these goes: so a limit that opens or closes moves few. One that
comes later and belongs before them joins them. So there may be more at a time, and a claim may meet a head whose limit
has closed: that steps back then.

The numbers of a key are those that a submission named last, else those of the queue; else one at a
time, and any rate. They are forgotten some time after the last task that had the key. Other numbers for
a queue look at the limits of its keys in slices (KEYS_SET).

What a task has is in its header (``Limits``), so nothing of it is looked up. An entry reads
each limit once, and writes it at its end.

| key in KEYS                        | value                                                                |
|------------------------------------|----------------------------------------------------------------------|
| limit                              | ``KeyLimit``                                                         |
| head at a limit, by type and place | id, and 1 if it is in READY. Else it stands only at the first limit that holds it up, |
| head away from a limit, by place   | id: and here at the others                                           |
| task that has a slot               | empty                                                                |
| task in a subqueue, by place       | id                                                                   |
| task with an order key, by place   | id; from its first time in line to its end                           |

The id of a limit begins with the number of its queue. Where a pending task stands is in its header (``grace``).

Rejected: a row for each task at each limit (the same tasks would move from one closed limit to the
other, all of them, whenever one opens).
"""  # noqa: W505 - a table

from __future__ import annotations

import struct
from functools import lru_cache
from hashlib import blake2b
from typing import TYPE_CHECKING, Final

import attrs

from tq import limits
from tq.model import rates
from tq.model.enums import State
from tq.model.rates import Rate
from tq.model.task_spec import Spec
from tq.statemachine.commands import Timer
from tq.statemachine.queues.queue_settings import DEFAULT, QueueSettings
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import NO_LIMIT, NO_POSITION, KeyLimitIds, Task
from tq.statemachine.workflows import inputs
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

if TYPE_CHECKING:
    from tq.statemachine.apply_context import ApplyContext

READY, BLOCKED_HEAD, BEHIND_HEAD, ORDER_BLOCKED = range(4)
"""Where a pending task stands: in READY; first of its subqueue; behind that; behind another one with its order key."""
VISIBLE_HEADS_MAX: Final = 4
ORDER, SLOTS, RATE = b"o", b"c", b"r"
"""Kinds of keys."""
_VISIBLE: Final = b"\1"
_ROW: Final = struct.Struct(">IIIIQQQ")
_RATE_BYTE: Final = RATE[0]


@attrs.define(eq=False)
class KeyLimit:
    """``settings``: of its queue. ``most``, ``rate``: as a submission said it; 0 and empty: as for any key of the
    queue. ``running``: tasks. ``heads``, ``away``: rows of that kind. ``moment_ns``: see ``tq/model/rates.py``.
    ``timer_ms``: when it is looked at again, 0: no timer. ``used_ms``: when a task came or went last. ``row``: as it is
    stored."""

    id: bytes
    settings: QueueSettings
    concurrency: int = 0
    running: int = 0
    head_count: int = 0
    away_count: int = 0
    moment_ns: int = 0
    timer_ms: int = 0
    used_ms: int = 0
    rate: str = ""
    stored_row: bytes = b""

    def pack(self) -> bytes:
        numbers = (
            self.concurrency,
            self.running,
            self.head_count,
            self.away_count,
            self.moment_ns,
            self.timer_ms,
            self.used_ms,
        )
        return _ROW.pack(*numbers) + self.rate.encode()

    @property
    def is_rate(self) -> bool:
        return self.id[4] == _RATE_BYTE

    @property
    def effective_concurrency(self) -> int:
        """How many may run at once."""
        return self.concurrency or self.settings.key_concurrency or 1

    @property
    def effective_rate(self) -> Rate | None:
        """How many may start in a time."""
        return _parse_rate(self.rate) if self.rate else self.settings.key_rate

    def is_open(self, now_ms: int) -> bool:
        if not self.is_rate:
            return self.running < self.effective_concurrency
        rate = self.effective_rate
        return rate is None or rate.available(self.moment_ns, now_ms) > 0


@lru_cache(maxsize=1_024)
def _parse_rate(text: str) -> Rate:
    return rates.parse("rate", text)


# ---- what is there --------------------------------------------------------------------------------------


def limit_id(kind: bytes, queue: int, key: str) -> bytes:
    return keys.U32.pack(queue) + kind + blake2b(key.encode(), digest_size=11).digest()


def limit_ids_for(queue: int, spec: Spec) -> KeyLimitIds:
    """Of a task that has not been in line yet."""
    return KeyLimitIds(
        NO_LIMIT if spec.order_key is None else limit_id(ORDER, queue, spec.order_key),
        NO_LIMIT if spec.concurrency_key is None else limit_id(SLOTS, queue, spec.concurrency_key[0]),
        NO_LIMIT if spec.rate_key is None else limit_id(RATE, queue, spec.rate_key[0]),
        NO_POSITION,
    )


def read_limit(txn: ReadTxn, id: bytes, settings: QueueSettings = DEFAULT) -> KeyLimit:
    raw = txn.get(Table.KEYS, keys.key_limit(id))
    if raw is None:
        return KeyLimit(id, settings)
    return KeyLimit(id, settings, *_ROW.unpack_from(raw), raw[_ROW.size :].decode(), raw)  # type: ignore[call-arg]


def list_limited_tasks(txn: ReadTxn, most: int) -> list[bytes]:
    """All tasks that a limit of a key holds up, and others that have one."""
    found: list[bytes] = []
    for prefix in (keys.subqueue(b""), keys.limit_order(b"")):
        found += [id for _, id in txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), most - len(found))]
    return found


def list_slot_holders(txn: ReadTxn, slots: bytes, most: int) -> list[bytes]:
    """Tasks that run with a concurrency key."""
    prefix = keys.limit_holder(slots)
    return [key[len(prefix) :] for key, _ in txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), most)]


def find_order_holder(txn: ReadTxn, order: bytes) -> bytes | None:
    """Of the tasks with an order key, the one that may run."""
    prefix = keys.limit_order(order)
    row = txn.first(Table.KEYS, prefix, keys.prefix_end(prefix) or b"")
    return None if row is None else row[1]


# ---- rows of READY. A place is that of keys.READY_PLACE, behind a pair: queue and type ---------------------------


def ready_key_parts(entry: ApplyContext, task: Task) -> tuple[bytes, bytes]:
    """Pair and place of a pending task."""
    pair = keys.READY_PAIR.pack(*inputs.queue_and_lane(entry.txn, task))
    return pair, keys.READY_POSITION.pack(255 - task.priority, task.ready_index, task.ready_ordinal)


def add_to_ready(entry: ApplyContext, id: bytes, pair: bytes, place: bytes) -> None:
    """It can be claimed."""
    entry.txn.put(Table.READY, pair + place, id)
    line = keys.READY_PAIR.unpack(pair)
    entry.ready_index.add(line, 1, place)
    entry.newly_ready[line] = entry.newly_ready.get(line, 0) + 1
    if place < entry.first_ready_change:
        entry.first_ready_change = place


def remove_from_ready(entry: ApplyContext, pair: bytes, place: bytes) -> None:
    found = entry.txn.delete(Table.READY, pair + place)
    assert found, f"the ready index has no row {(pair + place).hex()}"
    entry.ready_index.remove(keys.READY_PAIR.unpack(pair), 1)


# ---- the life of a task with limits. Each is called where every task passes; the caller saves it ------------------


def enqueue(entry: ApplyContext, task: Task) -> None:
    """It is pending, at its place."""
    own = _task_limits(task)
    pair, place = ready_key_parts(entry, task)
    if own.order_position != NO_POSITION:
        task.state_value = _join_subqueue(entry, task.id, own, pair, place)
        return
    if task.created_ms < entry.time_ms and own.counted_ids:  # the numbers that it named may be forgotten by now
        spec = entry.load_spec(task.id)
        if spec.concurrency_key is not None and not (limit := _load_limit(entry, own.slots)).concurrency:
            _configure(entry, limit, concurrency=spec.concurrency_key[1])
        if spec.rate_key is not None and not (limit := _load_limit(entry, own.rate)).rate:
            _configure(entry, limit, rate=spec.rate_key[1])
    task.limits, task.state_value = _enqueue_first_time(entry, task.id, own, pair, place)


def _enqueue_first_time(
    entry: ApplyContext, id: bytes, own: KeyLimitIds, pair: bytes, place: bytes
) -> tuple[KeyLimitIds, int]:
    """It is in line for the first time since it was submitted or retried. Returns its limits, and where it stands."""
    own = KeyLimitIds(own.order, own.slots, own.rate, keys.POSITION.pack(*entry.next_position()))
    if own.order != NO_LIMIT:
        is_first = find_order_holder(entry.txn, own.order) is None
        entry.txn.put(Table.KEYS, keys.limit_order(own.order, own.order_position), id)
        if not is_first:
            return own, ORDER_BLOCKED
    return own, _join_subqueue(entry, id, own, pair, place)


def dequeue(entry: ApplyContext, task: Task, *, is_granted: bool) -> None:
    """It is not pending any more."""
    where, task.state_value = task.state_value, 0
    if where == ORDER_BLOCKED:
        return
    pair, place = ready_key_parts(entry, task)
    if where == READY:
        remove_from_ready(entry, pair, place)
    if _task_limits(task).counted_ids:
        leave_subqueue(
            entry, task.id, _task_limits(task), pair, place, is_head=where != BEHIND_HEAD, is_granted=is_granted
        )


def leave_subqueue(
    entry: ApplyContext,
    id: bytes,
    own: KeyLimitIds,
    pair: bytes,
    place: bytes,
    *,
    is_head: bool = True,
    is_granted: bool = True,
) -> None:
    """A task with limits leaves its subqueue: the next one is its head now."""
    txn, key_limits = entry.txn, _load_limits(entry, own)
    subqueue = keys.subqueue(own.subqueue, pair)
    found = txn.delete(Table.KEYS, subqueue + place)
    assert found, f"task {id.hex()} is missing from its subqueue"
    if not is_head:
        return
    _remove_head(entry, key_limits, pair, place)
    for limit in key_limits:
        if is_granted:
            _consume(entry, limit, 1)
        _refill_heads(entry, limit, pair)
    if is_granted and own.slots != NO_LIMIT:
        txn.put(Table.KEYS, keys.limit_holder(own.slots, id), b"")
    next_ = txn.first(Table.KEYS, subqueue + place[:1], keys.prefix_end(subqueue + place[:1]) or b"")
    if next_ is not None:
        key, head = next_
        _set_status(entry, head, _head_status(_put_head(entry, head, key_limits, pair, key[len(subqueue) :])))


def free_slot(entry: ApplyContext, id: bytes, own: KeyLimitIds) -> None:
    """Its lease is over."""
    if own.slots != NO_LIMIT:
        entry.txn.delete(Table.KEYS, keys.limit_holder(own.slots, id))
        _consume(entry, _load_limit(entry, own.slots), -1)


def refund_rate(entry: ApplyContext, task: Task) -> None:
    """It was released before it did anything."""
    own = _task_limits(task)
    if own.rate != NO_LIMIT:
        _consume(entry, _load_limit(entry, own.rate), -1)


def on_task_end(entry: ApplyContext, task: Task) -> None:
    own = _task_limits(task)
    if own.order_position != NO_POSITION:  # else it was never pending
        release_order_key(entry, own)
        task.limits = KeyLimitIds(own.order, own.slots, own.rate, NO_POSITION)


def release_order_key(entry: ApplyContext, own: KeyLimitIds) -> None:
    """A task has ended: whoever is next with its order key may pass."""
    if own.order == NO_LIMIT:
        return
    entry.txn.delete(Table.KEYS, keys.limit_order(own.order, own.order_position))
    next_ = find_order_holder(entry.txn, own.order)
    if next_ is None:
        return
    raw = _read_header(entry, next_)
    if (
        raw[t.STATE_OFFSET] == State.PENDING and t.state_value_of(raw) == ORDER_BLOCKED
    ):  # else that is the first one, and was before
        follower = t.unpack(next_, raw)
        _set_status(
            entry, next_, _join_subqueue(entry, next_, _task_limits(follower), *ready_key_parts(entry, follower)), raw
        )


def set_limits(entry: ApplyContext, queue: int, spec: Spec) -> None:
    """A submission has named numbers for its keys: they hold from now on."""
    if spec.concurrency_key is not None and spec.concurrency_key[1]:
        key, most = spec.concurrency_key
        _configure(entry, _load_limit(entry, limit_id(SLOTS, queue, key)), concurrency=most)
    if spec.rate_key is not None and spec.rate_key[1]:
        key, rate = spec.rate_key
        _configure(entry, _load_limit(entry, limit_id(RATE, queue, key)), rate=rate)


def admit_or_block(entry: ApplyContext, id: bytes, own: KeyLimitIds, pair: bytes, place: bytes) -> bool:
    """Whether a task of READY can be granted; else it steps back."""
    if all(limit.is_open(entry.time_ms) for limit in _load_limits(entry, own)):
        return True
    _reevaluate_head(entry, id, pair, place, was_shown=True)
    return False


def flush(entry: ApplyContext) -> None:
    """The entry is over: the limits that it has touched are written."""
    for id, limit in entry.key_limits.items():
        if _retain_limit(entry, limit):
            row = limit.pack()
            if row != limit.stored_row:
                entry.txn.put(Table.KEYS, keys.key_limit(id), row)
        elif limit.stored_row:
            entry.txn.delete(Table.KEYS, keys.key_limit(id))
    entry.key_limits.clear()


# ---- timers ---------------------------------------------------------------------------------------------


def on_timer(entry: ApplyContext, id: bytes) -> None:
    """Of one limit, which is looked at again."""
    limit = _load_limit(entry, id)
    entry.txn.delete(Table.TIMERS, keys.timer(Timer.KEY_LIMIT, limit.timer_ms, id))
    limit.timer_ms = 0
    _reevaluate_heads(entry, limit)


def apply_queue_settings(entry: ApplyContext, last: bytes) -> None:
    """Other numbers hold for the keys of a queue: all of their limits are looked at, in slices. ``last``: the one that
    was looked at last; at first the number of the queue."""
    flush(entry)  # there may be new ones, and others know the former settings
    start, stop = keys.key_limit(last) + b"\0", keys.prefix_end(keys.key_limit(last[:4])) or b""
    found = [key[2:] for key, _ in entry.txn.scan(Table.KEYS, start, stop, limits.KEY_LIMIT_SLICE_TASKS)]
    for id in found:
        limit = _load_limit(entry, id)
        _adopt_rate(entry, limit)
        _reevaluate_heads(entry, limit)
    if len(found) == limits.KEY_LIMIT_SLICE_TASKS:
        entry.txn.put(Table.TIMERS, keys.timer(Timer.KEYS_SET, entry.time_ms, found[-1]), b"")


# ---- in a subqueue ------------------------------------------------------------------------------------------


def _join_subqueue(entry: ApplyContext, id: bytes, own: KeyLimitIds, pair: bytes, place: bytes) -> int:
    """At its place in its subqueue. It may come before others, who became pending after it. Returns where it stands."""
    txn, key_limits = entry.txn, _load_limits(entry, own)
    if not key_limits:
        add_to_ready(entry, id, pair, place)
        return READY
    subqueue = keys.subqueue(own.subqueue, pair)
    first = txn.first(Table.KEYS, subqueue + place[:1], keys.prefix_end(subqueue + place[:1]) or b"")
    txn.put(Table.KEYS, subqueue + place, id)
    if first is not None:
        key, former = first
        if key < subqueue + place:
            return BEHIND_HEAD
        raw = _read_header(entry, former)
        if t.state_value_of(raw) == READY:
            remove_from_ready(entry, pair, key[len(subqueue) :])
        _remove_head(entry, key_limits, pair, key[len(subqueue) :])
        _set_status(entry, former, BEHIND_HEAD, raw)
    return _head_status(_put_head(entry, id, key_limits, pair, place))


def _put_head(entry: ApplyContext, id: bytes, key_limits: list[KeyLimit], pair: bytes, place: bytes) -> KeyLimit | None:
    """The head of a subqueue stands at its first closed limit; if none is, in READY, and at each to be
    found when that closes. Returns that limit."""
    closed = next((limit for limit in key_limits if not _admits_head(entry, limit, pair, place)), None)
    value = id + _VISIBLE if closed is None else id
    for limit in key_limits:
        if closed is None or closed is limit:
            entry.txn.put(Table.KEYS, keys.limit_head(limit.id, pair, place), value)
            limit.head_count += 1
        else:
            entry.txn.put(Table.KEYS, keys.limit_parked(limit.id, pair, place), value)
            limit.away_count += 1
    if closed is None:
        add_to_ready(entry, id, pair, place)
    return closed


def _head_status(closed: KeyLimit | None) -> int:
    return READY if closed is None else BLOCKED_HEAD


def _admits_head(entry: ApplyContext, limit: KeyLimit, pair: bytes, place: bytes) -> bool:
    """The limit is open, and the place among the first there."""
    if not limit.is_open(entry.time_ms):
        return False
    if limit.head_count < VISIBLE_HEADS_MAX:
        return True
    heads = _read_heads(entry, limit, pair)
    return len(heads) < VISIBLE_HEADS_MAX or place < heads[-1][0]


def _remove_head(entry: ApplyContext, key_limits: list[KeyLimit], pair: bytes, place: bytes) -> None:
    """The head of a subqueue is at its limits no more."""
    for limit in key_limits:
        if entry.txn.delete(Table.KEYS, keys.limit_head(limit.id, pair, place)):
            limit.head_count -= 1
        else:
            found = entry.txn.delete(Table.KEYS, keys.limit_parked(limit.id, pair, place))
            assert found, f"key limit {limit.id.hex()} has no row for the head of a subqueue"
            limit.away_count -= 1


def _reevaluate_head(entry: ApplyContext, id: bytes, pair: bytes, place: bytes, *, was_shown: bool) -> KeyLimit | None:
    """A limit has opened or closed. Returns the one that holds it up now."""
    raw = _read_header(entry, id)
    key_limits = _load_limits(entry, t.unpack_limits(raw))
    _remove_head(entry, key_limits, pair, place)
    if was_shown:
        remove_from_ready(entry, pair, place)
        entry.first_ready_change = b""
    closed = _put_head(entry, id, key_limits, pair, place)
    _set_status(entry, id, _head_status(closed), raw)
    if was_shown and closed is not None:
        for limit in key_limits:
            if limit is not closed:
                _refill_heads(entry, limit, pair)
    return closed


# ---- limits --------------------------------------------------------------------------------------------------


def _load_limit(entry: ApplyContext, id: bytes) -> KeyLimit:
    limit = entry.key_limits.get(id)
    if limit is None:
        limit = entry.key_limits[id] = read_limit(entry.txn, id, entry.queue_settings.get(keys.U32.unpack_from(id)[0]))
    return limit


def _load_limits(entry: ApplyContext, own: KeyLimitIds) -> list[KeyLimit]:
    return [_load_limit(entry, id) for id in own.counted_ids]


def _consume(entry: ApplyContext, limit: KeyLimit, count: int) -> None:
    """Slots or starts; less than 0: they are given back."""
    was_open = limit.is_open(entry.time_ms)
    if not limit.is_rate:
        limit.running += count
        assert limit.running >= 0, f"the running count of key limit {limit.id.hex()} fell below zero"
    elif (rate := limit.effective_rate) is not None:
        limit.moment_ns = rate.consume(limit.moment_ns, entry.time_ms, count)
    _after_change(entry, limit, was_open=was_open)


def _configure(entry: ApplyContext, limit: KeyLimit, *, concurrency: int = 0, rate: str = "") -> None:
    if (limit.concurrency, limit.rate) != (concurrency, rate):
        was_open = limit.is_open(entry.time_ms)
        limit.concurrency, limit.rate = concurrency, rate
        _adopt_rate(entry, limit)
        _after_change(entry, limit, was_open=was_open)


def _adopt_rate(entry: ApplyContext, limit: KeyLimit) -> None:
    """Another rate may hold."""
    if limit.is_rate and (rate := limit.effective_rate) is not None:
        limit.moment_ns = rate.adopt(limit.moment_ns, entry.time_ms)


def _after_change(entry: ApplyContext, limit: KeyLimit, *, was_open: bool) -> None:
    limit.used_ms = entry.time_ms
    if limit.head_count and limit.is_open(entry.time_ms) != was_open:
        _reevaluate_heads(entry, limit)


def _reevaluate_heads(entry: ApplyContext, limit: KeyLimit) -> None:
    """The first ones at a limit stand in READY if it is open, and none if it is closed."""
    if not limit.head_count:
        return
    is_open = limit.is_open(entry.time_ms)
    room = limits.KEY_LIMIT_SLICE_TASKS
    line = keys.limit_head(limit.id)
    start, stop = line, keys.prefix_end(line) or b""
    while room > 0 and (row := entry.txn.first(Table.KEYS, start, stop)) is not None:
        pair = row[0][len(line) :][: keys.READY_PAIR.size]
        room = _reevaluate_lane_heads(entry, limit, pair, room, is_open=is_open)
        start = keys.prefix_end(line + pair) or b""
    if room <= 0:
        _set_timer(entry, limit, entry.time_ms)


def _reevaluate_lane_heads(entry: ApplyContext, limit: KeyLimit, pair: bytes, room: int, *, is_open: bool) -> int:
    """Those of one type. Returns how many more may be moved now."""
    while room > 0:
        wrong = [(place, id) for place, id, is_shown in _read_heads(entry, limit, pair) if is_shown != is_open]
        moved = [_reevaluate_head(entry, id, pair, place, was_shown=not is_open) for place, id in wrong]
        room -= len(wrong)
        if all(closed is None or closed is limit for closed in moved):
            break  # else some are held up elsewhere: those behind them are next
    return room


def _refill_heads(entry: ApplyContext, limit: KeyLimit, pair: bytes) -> None:
    """A head has left a limit: if that is open and has many, another one follows."""
    if (
        limit.head_count < VISIBLE_HEADS_MAX
        or len(_read_heads(entry, limit, pair)) < VISIBLE_HEADS_MAX
        or not limit.is_open(entry.time_ms)
    ):
        return
    if _reevaluate_lane_heads(entry, limit, pair, limits.KEY_LIMIT_SLICE_TASKS, is_open=True) <= 0:
        _set_timer(entry, limit, entry.time_ms)


def _read_heads(entry: ApplyContext, limit: KeyLimit, pair: bytes) -> list[tuple[bytes, bytes, bool]]:
    """The first ones of a type at a limit: place, id, and whether it is in READY."""
    prefix = keys.limit_head(limit.id, pair)
    rows = entry.txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), VISIBLE_HEADS_MAX)
    return [(key[len(prefix) :], value[:16], len(value) > 16) for key, value in rows]


def _retain_limit(entry: ApplyContext, limit: KeyLimit) -> bool:
    """Else it is forgotten. Sees to it that it is looked at when it opens by itself, or nobody has used it for long."""
    if limit.head_count:
        if limit.is_rate and not limit.is_open(entry.time_ms):
            rate = limit.effective_rate
            assert rate is not None, "a rate key blocks tasks but has no rate"
            _set_timer(entry, limit, rate.next_start_ms(limit.moment_ns))
        return True
    if limit.running or limit.away_count:
        return True
    kept_until_ms = limit.used_ms + entry.settings.tombstone_keep_ms
    if (limit.concurrency or limit.rate or limit.moment_ns) and kept_until_ms > entry.time_ms:
        _set_timer(entry, limit, kept_until_ms)
        return True
    if limit.timer_ms:
        entry.txn.delete(Table.TIMERS, keys.timer(Timer.KEY_LIMIT, limit.timer_ms, limit.id))
    return False


def _set_timer(entry: ApplyContext, limit: KeyLimit, at_ms: int) -> None:
    """A timer, unless there is an earlier one."""
    if limit.timer_ms and limit.timer_ms <= at_ms:
        return
    if limit.timer_ms:
        entry.txn.delete(Table.TIMERS, keys.timer(Timer.KEY_LIMIT, limit.timer_ms, limit.id))
    limit.timer_ms = at_ms
    entry.txn.put(Table.TIMERS, keys.timer(Timer.KEY_LIMIT, at_ms, limit.id), b"")


# ---- headers of tasks that wait ---------------------------------------------------------------------------


def _task_limits(task: Task) -> KeyLimitIds:
    assert task.limits is not None, f"task {task.id.hex()} has no key limits in its header"
    return task.limits


def _read_header(entry: ApplyContext, id: bytes) -> bytes:
    raw = entry.txn.get(Table.TASKS, id)
    assert raw is not None, f"task {id.hex()} is queued at a key limit but is missing from the store"
    return raw


def _set_status(entry: ApplyContext, id: bytes, where: int, raw: bytes | None = None) -> None:
    """Where it stands now."""
    if raw is None:
        raw = _read_header(entry, id)
    if t.state_value_of(raw) != where:
        entry.txn.put(Table.TASKS, id, t.with_state_value(raw, where))
