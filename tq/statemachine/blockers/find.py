"""Finds the blockers of one pending task, by applying the checks that a claim applies. Nothing is written."""

from typing import Final

from tq.model.batches import BatchRule
from tq.model.enums import Feature
from tq.model.task_spec import parse
from tq.statemachine.attempts import overrun_record
from tq.statemachine.attempts.feature_queues import NEEDS_LIMITS, lanes_of, required_features
from tq.statemachine.batches.batch_claim import gather
from tq.statemachine.blockers import kinds
from tq.statemachine.blockers.allowances import Allowances
from tq.statemachine.blockers.workers import Workers, find_batch_rules
from tq.statemachine.limits import key_limit_record, key_limits, queue_capacity
from tq.statemachine.limits.gated_lanes import read_lanes
from tq.statemachine.limits.key_limit_record import KeyLimit
from tq.statemachine.queues import queue_settings
from tq.statemachine.queues.interning import find_name
from tq.statemachine.queues.queue_settings import QueueSettings
from tq.statemachine.tasks import debounce
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Task
from tq.statemachine.views.limit_views import find_obstacle, read_needed_limits
from tq.statemachine.workflows import inputs
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

AHEAD_MAX: Final = 10_000
LISTED_HOLDERS_MAX: Final = 10


def find_blockers(txn: ReadTxn, task: Task, now_ms: int, workers: Workers | None) -> list[kinds.Blocker]:
    """Return at least one reason why a pending task has not started, with the most important first.

    The order is that of a claim: the queue must be open, a worker must be able to run the task, and the task must be in
    READY. With ``workers=None``, workers are not checked.
    """
    settings = queue_settings.read(txn, task.queue)
    blockers: list[kinds.Blocker] = []
    capacity = check_queue(txn, task.queue, settings, now_ms)
    if not isinstance(capacity, int):
        blockers.append(capacity)
    _queue, lane = inputs.queue_and_lane(txn, task)
    names = find_name(txn, keys.KIND_QUEUE, task.queue), find_name(txn, keys.KIND_TYPE, task.type)
    base = find_base_lane(txn, lane)
    features = [*required_features(base), *([Feature.LIMITS] if lane & NEEDS_LIMITS else [])]
    if workers is not None and (blocker := workers.find_blocker(*names, features, base)) is not None:
        return [*blockers, blocker]
    key_blocker = _find_key_blocker(txn, task, settings, now_ms)
    if key_blocker is not None and not isinstance(key_blocker, kinds.BehindSameKey):
        return [*blockers, key_blocker]
    wait = find_limit_wait(txn, task, now_ms) or key_blocker
    if wait is None and workers is not None:
        filling = _find_filling_batch(txn, task.queue, lane, find_batch_rules(txn, *names, features), now_ms)
        if filling is not None:
            return [*blockers, filling]
    return [*blockers, wait or _count_ahead(txn, task, lane)]


def find_busy_limit(
    txn: ReadTxn, task: Task, position: kinds.Queued | kinds.BehindSameKey, now_ms: int
) -> kinds.BusyLimit | None:
    """Return an open limit of a queued task whose allowance the tasks ahead of it will use up."""
    settings, allowances = queue_settings.read(txn, task.queue), Allowances(txn, task.queue, now_ms)
    _queue, lane = inputs.queue_and_lane(txn, task)
    same_key = 0
    if task.limits is not None and task.limits.counted_ids:
        ready_key = keys.READY_PAIR.pack(task.queue, lane) + _position_of(task)
        start = keys.subqueue(task.limits.subqueue, ready_key[keys.READY_KEY_LANE_AND_PRIORITY])
        same_key = len(txn.scan(Table.KEYS, start, keys.subqueue(task.limits.subqueue, ready_key), AHEAD_MAX))
    ahead = max(same_key, (position if isinstance(position, kinds.Queued) else _count_ahead(txn, task, lane)).ahead)
    if not ahead:
        return None
    if settings.concurrency is not None and allowances.of_queue_slots(settings.concurrency) <= ahead:
        return kinds.QueueSlotsFull(settings.concurrency, allowances.running)
    if settings.rate is not None and allowances.of_queue_rate(settings.rate) <= ahead:
        return kinds.QueueRateReached(settings.rate, now_ms)
    for use, named in read_needed_limits(txn, task, now_ms):
        if max(1, allowances.of_named(named)) <= (ahead if use.key is None else same_key):
            return kinds.LimitWait(
                use.name, use.key, None, named.value, named.running, None, is_paused=False, is_outranked=False
            )
    for limit in _read_key_limits(txn, task, settings):
        if max(1, allowances.of_key(limit)) <= same_key:
            return _describe_key_limit(txn, task, limit)
    return None


def _find_filling_batch(
    txn: ReadTxn, queue: int, lane: int, rules: set[BatchRule | None], now_ms: int
) -> kinds.BatchFilling | None:
    """Return the lane's batch that will be ready first, or None if some worker can claim from the lane now."""
    if None in rules:
        return None
    batches = [gather(txn, keys.READY_PAIR.pack(queue, lane), rule) for rule in sorted(filter(None, rules))]
    first = min(batches, key=lambda batch: batch.ready_ms, default=None)
    if first is None or first.ready_ms <= now_ms:
        return None
    return kinds.BatchFilling(len(first.rows), first.rule.size, first.ready_ms)


def find_limit_wait(txn: ReadTxn, task: Task, now_ms: int) -> kinds.LimitWait | None:
    """Return the named limit for which a pending task, or a step of a running task, waits longest."""
    found = find_obstacle(txn, task, now_ms)
    if found is None:
        return None
    name, key, _cost = found.use
    return kinds.LimitWait(
        name,
        key,
        found.step or None,
        found.value,
        found.running,
        found.start_ms,
        found.is_paused,
        found.is_outranked,
        found.error,
    )


def find_base_lane(txn: ReadTxn, lane: int) -> int:
    """Return the ordinary lane of a gated lane, or an ordinary lane itself."""
    if not lane & NEEDS_LIMITS:
        return lane
    [base] = [gated.base for gated in read_lanes(txn) if gated.number == lane]
    return base


def check_queue(txn: ReadTxn, queue: int, settings: QueueSettings, now_ms: int) -> int | kinds.QueueBlocker:
    """Apply ``queue_capacity.check`` to the stored counters."""
    return queue_capacity.check(txn, queue, settings, lambda key: keys.unpack_u64(txn.get(Table.COUNTS, key)), now_ms)


def _find_key_blocker(txn: ReadTxn, task: Task, settings: QueueSettings, now_ms: int) -> kinds.KeyBlocker | None:
    limit_ids = task.limits
    if limit_ids is None:
        return None
    if task.limit_status in key_limits.ORDER_BLOCKED_STATUSES:
        spec = parse(txn.get(Table.SPECS, task.id) or b"")
        if overrun := overrun_record.find(txn, overrun_record.order_key(limit_ids.order)):
            return kinds.OrderKeyHeld(debounce.name_order_key(spec), overrun.id, None)
        holder = key_limits.find_order_holder(txn, limit_ids.order)
        if holder is None:
            raise AssertionError(f"task {task.id.hex()} is blocked by an order key that no task holds")
        return kinds.OrderKeyHeld(
            debounce.name_order_key(spec), holder, t.state_of(txn.get(Table.TASKS, holder) or b"")
        )
    # Even a task in READY can have a closed limit, which the next claim would discover.
    for limit in _read_key_limits(txn, task, settings):
        if not limit.is_open(now_ms):
            return _describe_key_limit(txn, task, limit)
    return None if task.limit_status == key_limits.READY else kinds.BehindSameKey()


def _read_key_limits(txn: ReadTxn, task: Task, settings: QueueSettings) -> list[KeyLimit]:
    ids = () if task.limits is None else (task.limits.slots, task.limits.rate)
    return [key_limit_record.read_limit(txn, id, settings) for id in ids if id != t.NO_LIMIT]


def _describe_key_limit(txn: ReadTxn, task: Task, limit: KeyLimit) -> kinds.KeySlotsFull | kinds.KeyRateReached:
    spec = parse(txn.get(Table.SPECS, task.id) or b"")
    if not limit.is_rate:
        key, _concurrency = spec.concurrency_key or ("", 0)
        holders = key_limits.list_slot_holders(txn, limit.id, LISTED_HOLDERS_MAX)
        return kinds.KeySlotsFull(key, limit.effective_concurrency, limit.running, holders)
    rate = limit.effective_rate
    if rate is None:
        raise AssertionError("a rate key blocks tasks but has no rate")
    key, _rate = spec.rate_key or ("", "")
    return kinds.KeyRateReached(key, rate, rate.next_start_ms(limit.moment_ns))


def _position_of(task: Task) -> bytes:
    return keys.READY_POSITION.pack(255 - task.priority, task.ready_index, task.ready_ordinal)


def _count_ahead(txn: ReadTxn, task: Task, own_lane: int) -> kinds.Queued:
    """Count the claimable tasks of the same type that sort before the task, in its own and the ordinary lanes."""
    position = _position_of(task)
    lane_keys = [keys.READY_PAIR.pack(task.queue, lane) for lane in sorted({own_lane, *lanes_of(task.type)})]
    ahead = sum([len(txn.scan(Table.READY, lane_key, lane_key + position, AHEAD_MAX + 1)) for lane_key in lane_keys])
    return kinds.Queued(min(ahead, AHEAD_MAX), is_more=ahead > AHEAD_MAX)
