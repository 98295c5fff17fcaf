"""Derives the queues and counts of all limits from the task headers and the charges.

A limit whose counts change gets a timer that is already due, so that the state machine decides which tasks may start.
"""

from collections import Counter
from collections.abc import Iterator

from tq.model import cbor
from tq.model.enums import FINAL_STATES, State
from tq.model.named_limits import LimitUse
from tq.model.task_spec import parse
from tq.statemachine.attempts import overrun_record
from tq.statemachine.commands import Timer
from tq.statemachine.limits import fairness, key_limits, overtaking
from tq.statemachine.limits.definitions import NAMED_MARK, limit_id, read_definitions
from tq.statemachine.limits.gated_lanes import read_lanes, signature_of
from tq.statemachine.limits.key_limit_record import KeyLimit, Limit, read_limit
from tq.statemachine.limits.limit_index import Charge
from tq.statemachine.limits.named_limit import NamedLimit, read_named_limit
from tq.statemachine.limits.queue_capacity import read_rate_state
from tq.statemachine.queues.interning import NameTable
from tq.statemachine.salvage.rows import delete_prefix, read_suffixes, read_tasks, replace_timers
from tq.statemachine.table_scan import scan
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import read_task
from tq.statemachine.views import queries
from tq.statemachine.workflows import inputs
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn


def rebuild(txn: Txn) -> None:
    """Rebuild the rows of limits. This can change which tasks belong in READY, so that index must be rebuilt next."""
    for prefix in (keys.limit_order(b""), keys.subqueue(b""), keys.limit_holder(b""), keys.ranked_keys(b"")):
        delete_prefix(txn, Table.KEYS, prefix)
    counts = _LimitCounts(txn)
    _rebuild_overruns(txn, counts)
    for task, ids in _read_limited(txn):
        counts.restore_values(task, ids)
        if ids.is_in_order_queue:
            txn.put(Table.KEYS, keys.limit_order(ids.order, ids.order_position), task.id)
        if task.state is State.RUNNING and ids.slots != t.NO_LIMIT:
            txn.put(Table.KEYS, keys.limit_holder(ids.slots, task.id), b"")
            counts.get(ids.slots).running += 1
    _rebuild_lanes(txn, counts)
    _rebuild_subqueues(txn, counts)
    _count_charges(txn, counts)
    counts.save()
    _restore_queue_rows(txn)
    overtaking.rebuild(txn)


class _LimitCounts:
    """The stored limits, with counts that start from zero."""

    def __init__(self, txn: Txn) -> None:
        self._txn = txn
        self._definitions = read_definitions(txn)
        self._limits: dict[bytes, Limit] = {}
        for id, _ in read_suffixes(txn, keys.key_limit(b"")):
            limit = self.get(id)
            limit.running = limit.head_count = limit.elsewhere_count = 0
            if isinstance(limit, NamedLimit):
                limit.waiting = limit.requests = limit.keyed_running = limit.prefetched = 0

    def _read(self, id: bytes) -> Limit:
        return read_named_limit(self._txn, id, self._definitions) if id[0] == NAMED_MARK else read_limit(self._txn, id)

    def get(self, id: bytes) -> Limit:
        if id not in self._limits:
            self._limits[id] = self._read(id)
        return self._limits[id]

    def get_named(self, name: str, key: str | None = None) -> NamedLimit:
        limit = self.get(limit_id(name, key))
        assert isinstance(limit, NamedLimit)
        limit.key = key
        return limit

    def add_waiting(self, uses: tuple[LimitUse, ...], *, is_request: bool = False) -> None:
        for use in uses:
            for key in dict.fromkeys([None, use.key]):
                limit = self.get_named(use.name, key)
                limit.waiting += 1
                limit.requests += is_request

    def add_running(self, charge: Charge) -> None:
        for name, key, units in charge.uses:
            limit = self.get_named(name, key)
            limit.running += 1
            limit.prefetched += units * charge.is_prefetched
            self.get_named(name).keyed_running += key is not None

    def restore_values(self, task: t.Task, ids: t.KeyLimitIds) -> None:
        """Take the value of a lost concurrency key or rate key from a task that uses it."""
        for limit in map(self.get, ids.counted_ids):
            if isinstance(limit, KeyLimit) and not limit.stored_row:
                spec = parse(self._txn.get(Table.SPECS, task.id) or b"")
                if limit.is_rate and spec.rate_key:
                    limit.rate = spec.rate_key[1] or limit.rate
                elif not limit.is_rate and spec.concurrency_key:
                    limit.concurrency = spec.concurrency_key[1] or limit.concurrency

    def save(self) -> None:
        txn = self._txn
        for id, limit in self._limits.items():
            is_needed = isinstance(limit, NamedLimit) or limit.running or limit.head_count or limit.elsewhere_count
            has_changed = (limit.stored_row or is_needed) and limit.pack() != self._read(id).pack()
            if has_changed or _is_stalled(txn, limit):
                limit.timer_ms = queries.log_time_ms(txn)
                txn.put(Table.KEYS, keys.key_limit(id), limit.pack())
            if isinstance(limit, NamedLimit) and (rank := limit.rank()) is not None:
                txn.put(Table.KEYS, keys.ranked_key(id, rank), b"")
        replace_timers(txn, Timer.KEY_LIMIT, {id: limit.timer_ms for id, limit in self._limits.items()})


def _is_stalled(txn: ReadTxn, limit: Limit) -> bool:
    """Return whether a named limit blocks all its heads although it has no value, because its definition is lost."""
    if not isinstance(limit, NamedLimit) or limit.value is not None or limit.timer_ms or not limit.head_count:
        return False
    return not any(value[keys.HEAD_VALUE_MARK] for _, value in scan(txn, Table.KEYS, keys.limit_head(limit.id)))


def _read_limited(txn: ReadTxn) -> Iterator[tuple[t.Task, t.KeyLimitIds]]:
    return ((task, task.limits) for task in read_tasks(txn) if task.limits and task.state not in FINAL_STATES)


def _read_candidates(txn: ReadTxn) -> Iterator[tuple[t.Task, t.KeyLimitIds, bytes, bytes]]:
    """Yield each pending task that no order key blocks, with its limits, lane and position."""
    for task, ids in _read_limited(txn):
        if task.state is State.PENDING and key_limits.has_order_turn(txn, task):
            lane = keys.READY_PAIR.pack(*inputs.queue_and_lane(txn, task))
            yield task, ids, lane, keys.READY_POSITION.pack(255 - task.priority, task.ready_index, task.ready_ordinal)


def _rebuild_lanes(txn: Txn, counts: _LimitCounts) -> None:
    signatures = {lane.number: lane.signature for lane in read_lanes(txn)}
    numbers = {signature: number for number, signature in signatures.items()}
    pending: Counter[int] = Counter()
    for task, _ids in _read_limited(txn):
        if (named := task.named) is not None and (number := named.lane):
            named.lane = 0  # Without its gated lane, the header yields the base lane.
            signature = signatures.setdefault(number, signature_of(*inputs.queue_and_lane(txn, task), named.needs))
            named.lane = numbers.setdefault(signature, number)  # Other losses can make two lanes equal.
            txn.put(Table.TASKS, task.id, task.pack())
            pending[named.lane] += 1
            counts.add_waiting(named.needs)
    delete_prefix(txn, Table.KEYS, keys.gated_lane())
    for number, task_count in pending.items():
        txn.put(Table.KEYS, keys.gated_lane(number), cbor.dumps([number, *signatures[number], task_count]))


def _rebuild_subqueues(txn: Txn, counts: _LimitCounts) -> None:
    for task, ids, lane, position in _read_candidates(txn):
        if ids.counted_ids:
            txn.put(Table.KEYS, keys.subqueue(ids.subqueue, lane, position), task.id)
    head_rows: list[tuple[bytes, bytes]] = []
    for task, ids, lane, position in _read_candidates(txn):
        prefix = keys.subqueue(ids.subqueue, lane)
        if not ids.counted_ids:
            task.limit_status = key_limits.READY
        elif txn.first(Table.KEYS, prefix + position[keys.POSITION_PRIORITY], prefix + position):
            task.limit_status = key_limits.BEHIND_HEAD
        else:
            head_rows += _place_head(txn, task, list(map(counts.get, ids.counted_ids)), lane, position)
        txn.put(Table.TASKS, task.id, task.pack())
    for prefix in (keys.limit_head(b""), keys.limit_elsewhere(b"")):
        delete_prefix(txn, Table.KEYS, prefix)
    txn.put_many(Table.KEYS, head_rows)


def _place_head(
    txn: ReadTxn, task: t.Task, own: list[Limit], lane: bytes, position: bytes
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the rows of a subqueue's head, and count them. If its blocker is unknown, its first limit decides again."""
    is_ready = task.limit_status == key_limits.READY
    blocker = next((limit for limit in own if txn.get(Table.KEYS, keys.limit_head(limit.id, lane, position))), None)
    if not is_ready and blocker is None:
        task.limit_status, blocker = key_limits.BLOCKED_HEAD, own[0]
        blocker.timer_ms = queries.log_time_ms(txn)
    for limit in own:
        if is_ready or limit is blocker:
            limit.head_count += 1
            yield keys.limit_head(limit.id, lane, position), task.id + b"\1" * is_ready
        else:
            limit.elsewhere_count += 1
            yield keys.limit_elsewhere(limit.id, lane, position), task.id


def _count_charges(txn: Txn, counts: _LimitCounts) -> None:
    for key, raw in scan(txn, Table.KEYS, keys.charges()):
        task, charge = read_task(txn, keys.unpack_charge_task(key)), Charge.unpack(raw)
        if task is None or task.state is not State.RUNNING:
            txn.delete(Table.KEYS, key)
        elif charge.charged_ms is None:
            counts.add_waiting(charge.uses, is_request=True)
        else:
            counts.add_running(charge)


def _rebuild_overruns(txn: Txn, counts: _LimitCounts) -> None:
    """List and count the overruns again, and delete those whose session is lost."""
    delete_prefix(txn, Table.KEYS, keys.overrun_holds())
    for overrun in list(overrun_record.read_all(txn)):
        if txn.get(Table.SESSIONS, overrun.session) is None:
            overrun_record.delete(txn, overrun)
            continue
        overrun_record.write(txn, overrun)
        for id in overrun.ids_of(overrun_record.CONCURRENCY_KEY):
            counts.get(id).running += 1
        for raw in overrun.charges:
            counts.add_running(Charge.unpack(raw))


def _restore_queue_rows(txn: Txn) -> None:
    """Restore the timers of queue rates, and the fair ordinals, which keep two tasks from getting one position."""
    queues = NameTable(txn, keys.KIND_QUEUE).names
    replace_timers(
        txn, Timer.QUEUE_LIMIT, {keys.queue_timer_id(queue): read_rate_state(txn, queue)[1] for queue in queues}
    )
    for queue in queues:
        if txn.get(Table.KEYS, keys.fair_mark(queue)) is None and any(scan(txn, Table.KEYS, keys.fair_last(queue))):
            last = max((task.ready_ordinal for task in read_tasks(txn) if task.queue == queue), default=0)
            txn.put(Table.KEYS, keys.fair_mark(queue), keys.U32.pack(max(fairness.FIRST_ORDINAL, (last + 1) % 2**32)))
