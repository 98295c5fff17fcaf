"""Decides which tasks form a lane's next batch, when it is ready, and what a claim is charged for it.

A batch is not stored before it starts: it is the first tasks (*items*) of one lane, in queue order. It is ready when it
cannot grow, when it has an item of a halved batch (``halving.py``), or when its oldest item has waited long enough.
Claims, the leader and ``tq explain`` all ask ``gather``.

A batch competes with the session's other tasks at the position of its first item. It takes one slot, and is never
prefetched. Its first item carries the whole charge for named limits.
"""

from collections.abc import Container, Iterable, Iterator
from typing import Final, NamedTuple

from tq import limits
from tq.model.batches import BatchRule
from tq.model.enums import Feature
from tq.model.named_limits import LimitKind, LimitUse
from tq.statemachine import format_version
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts import feature_queues
from tq.statemachine.attempts.fallback import FallbackIndex
from tq.statemachine.attempts.feature_queues import NEEDS_LIMITS
from tq.statemachine.attempts.ready_index import ReadyIndex
from tq.statemachine.attempts.session_state import Session
from tq.statemachine.limits import charges, key_limits, task_limits
from tq.statemachine.limits.gates import Gates
from tq.statemachine.limits.named_limit import UNLIMITED, NamedLimit
from tq.statemachine.log_formats import ORDERED_DEBOUNCE_FORMAT, ROLLBACKS_FORMAT
from tq.statemachine.queues.interning import NameTable
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Task
from tq.statemachine.tasks.transitions import must_load
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import Pair, ReadTxn

_ALREADY: Final = 0


class Batch(NamedTuple):
    """The READY rows of a batch's items, the log time from which it may start, and the size of its grants."""

    rows: list[Pair]
    rule: BatchRule
    ready_ms: int
    size_bytes: int


def gather(txn: ReadTxn, start_key: bytes, rule: BatchRule) -> Batch:
    """Return the batch that begins at ``start_key``, which is a lane's key or the key of one of its READY rows."""
    rows = txn.scan(Table.READY, start_key, keys.prefix_end(start_key[keys.READY_KEY_LANE]), rule.size)
    headers = txn.get_many(Table.TASKS, [id for _key, id in rows])
    size_max, total_bytes, due_times = rule.size, 0, []
    for count, (_key, id) in enumerate(rows):
        raw = headers[id]
        flags, history_count, size_bytes = t.SIZE_FIELDS.unpack_from(raw)
        if flags & t.LIMITED:  # A suspension adds no history row, but sets HAS_PARENTS.
            size_max = min(size_max, _size_max(txn, id, raw, has_run=bool(history_count or flags & t.HAS_PARENTS)))
        if flags & t.HAS_CHECKPOINT_OR_STEPS:
            size_bytes += limits.CHECKPOINT_BYTES_MAX
        if count and (count >= size_max or total_bytes + size_bytes > limits.GRANT_BYTES_MAX):
            return Batch(rows[:count], rule, _ALREADY, total_bytes)
        total_bytes += size_bytes
        due_times.append(t.due_ms_of(raw))
    is_complete = len(rows) == rule.size or size_max < rule.size
    return Batch(rows, rule, _ALREADY if is_complete else min(due_times, default=0) + rule.wait_ms, total_bytes)


def _size_max(txn: ReadTxn, id: bytes, raw: bytes, *, has_run: bool) -> int:
    """Return the size of the largest batch that a task with limits may join."""
    limit_ids = t.unpack_limits(raw)
    if limit_ids.counted_ids:
        return 1  # A keyed limit admits one task at a time.
    if limit_ids.order != t.NO_LIMIT and format_version.load(txn) < ORDERED_DEBOUNCE_FORMAT:
        return 1  # READY has only one task of each order key, so later formats let debounced items share a batch.
    named = t.unpack(id, raw).named if has_run else None
    if named is not None and named.request:
        return 1
    return named.batch_max if named is not None and named.batch_max else limits.BATCH_ITEMS_MAX


class BatchLanes:
    """The lanes from which one session takes batches.

    Attributes:
        rules: The session's rule for each ordinary lane of its batch types.
    """

    def __init__(
        self, txn: ReadTxn, session: Session, types: NameTable, ready_index: ReadyIndex, fallbacks: FallbackIndex
    ) -> None:
        self._txn = txn
        self._session_id = session.id
        has_reserved_lanes = fallbacks.workers and format_version.load(txn) >= ROLLBACKS_FORMAT
        self._fallbacks = fallbacks if has_reserved_lanes else None
        self._ready_index = ready_index
        self._takes_gated = Feature.LIMITS in session.features
        self.rules = {
            lane: rule
            for name, rule in session.batches.items()
            if name in types.numbers
            for lane in feature_queues.claimable_lanes((types.numbers[name],), session.features)
        }

    def next_batches(self, queues: Iterable[int], gates: Gates) -> Iterator[Batch]:
        """Yield the next batch of each lane in these queues that has claimable tasks, whether or not it is ready."""
        for queue in queues:
            ready_lanes: Container[int] = self._ready_index.lanes_by_queue.get(queue, ())
            rules, fallbacks = self.rules, self._fallbacks
            if fallbacks is not None:
                rules = {lane: rules[lane] for lane in rules if fallbacks.may_claim_lane(self._session_id, queue, lane)}
            lanes = [(lane, rule) for lane, rule in rules.items() if lane in ready_lanes]
            if self._takes_gated:
                lanes += [(lane.number, rules[lane.base]) for lane in gates.open_lanes([queue], rules)]
            for lane, rule in lanes:
                yield gather(self._txn, keys.READY_PAIR.pack(queue, lane), rule)


# ---- Claiming a batch ----


class BatchClaim:
    """The batches that one claim can take."""

    def __init__(self, ctx: ApplyContext, session: Session) -> None:
        self._ctx = ctx
        self._session = session
        self._lanes = BatchLanes(ctx.txn, session, ctx.types, ctx.ready_index, ctx.fallbacks)

    def batch_lanes(self, lanes: Iterable[int]) -> set[int]:
        """Return those of the ordinary or gated lanes from which the session takes batches."""
        return {lane for lane in lanes if self._rule_of(lane) is not None}

    def find_first(self, queues: list[int]) -> Batch | None:
        """Return the ready batch that comes first in these queues."""
        batches = self._lanes.next_batches(queues, key_limits.gates(self._ctx))
        ready = [batch for batch in batches if batch.ready_ms <= self._ctx.time_ms]
        return min(ready, key=lambda batch: _rank(batch.rows[0], queues), default=None)

    def starting_at(self, row: Pair) -> Batch | None:
        """Return the batch that begins with an overdue task, ready or not. Return None if the task is not an item."""
        key, _id = row
        _queue, lane = keys.READY_PAIR.unpack_from(key)
        rule = self._rule_of(lane)
        return None if rule is None else gather(self._ctx.txn, key, rule)

    def load_items(self, batch: Batch, queue_capacity: dict[int, int], granted_bytes: int) -> list[Task]:
        """Return the leading items that the queue, the session and the named limits have room for.

        The result is empty if the batch must be left to a later claim, whose response and log entry have room for it.
        """
        ctx, (first_key, _id) = self._ctx, batch.rows[0]
        capacity = queue_capacity.get(keys.unpack_queue(first_key), len(batch.rows))
        rows = batch.rows[: min(capacity, limits.SESSION_TASKS_MAX - self._session.held_count)]
        if granted_bytes and granted_bytes + batch.size_bytes > limits.GRANT_BYTES_MAX:
            return []
        if ctx.grant_count + len(rows) > limits.ENTRY_GRANTS_MAX:
            return []
        items = [must_load(ctx, id) for _key, id in rows]
        return items[: _count_affordable(ctx, items, batch.rule)]

    def _rule_of(self, lane: int) -> BatchRule | None:
        base = self._ctx.named_limits.lanes.by_number[lane].base if lane & NEEDS_LIMITS else lane
        return self._lanes.rules.get(base)


def rows_before(batch: Batch, rows: list[Pair], queues: list[int]) -> list[Pair]:
    """Return those of the selected READY rows that must be granted before a batch."""
    rank = _rank(batch.rows[0], queues)
    return [row for row in rows if _rank(row, queues) < rank]


def join(ctx: ApplyContext, items: list[Task], rule: BatchRule, first_fence: int) -> None:
    """Mark pending items as one batch, and move their charges to the first one. The caller must start them all."""
    summed = _summed_limits(items, rule)
    totals = {name: sum([use.cost for item in items for use in _uses(item) if use.name == name]) for name in summed}
    for item in items:
        named = task_limits.attach(item)
        named.batch_size, named.batch_fence = len(items), first_fence
        if item is items[0]:
            named.charged = tuple(
                [use._replace(cost=min(totals.get(use.name, 1), limits.LIMIT_UNITS_MAX)) for use in named.charged]
            )
        else:
            charges.count_waiting(ctx, named.charged, -1)
            named.charged = ()


def _rank(row: Pair, queues: list[int]) -> tuple[bytes, int, bytes]:
    key, _id = row
    position = key[keys.READY_KEY_POSITION]
    return position[keys.POSITION_PRIORITY], queues.index(keys.unpack_queue(key)), position[keys.POSITION_ARRIVAL]


def _uses(item: Task) -> tuple[LimitUse, ...]:
    return () if item.named is None else item.named.charged


def _summed_limits(items: list[Task], rule: BatchRule) -> set[str]:
    """Return the limits that have a cost per item, either in the worker's code or from a submission."""
    return {use.name for item in items for use in _uses(item) if use.cost != 1 or use.name in rule.summed}


def _count_affordable(ctx: ApplyContext, items: list[Task], rule: BatchRule) -> int:
    """Count the leading items whose costs fit into one batch at each limit. The first always fits."""
    totals = dict.fromkeys(_summed_limits(items, rule), 0)
    for count, item in enumerate(items):
        for name, key, cost in _uses(item):
            if name in totals:
                totals[name] += cost
                if count and totals[name] > _units_max(charges.load(ctx, name, key), ctx.time_ms):
                    return count
    return len(items)


def _units_max(limit: NamedLimit, now_ms: int) -> int:
    """Return the most that a batch may cost: one period of a rate, which caps a charge, or the rest of a quota."""
    value = limit.value
    if value is None or limit.is_retired or value.kind is LimitKind.CONCURRENCY:
        return UNLIMITED
    return value.units - (limit.used(now_ms) if value.kind is LimitKind.QUOTA else 0)
