"""The part of a claim that deals with batches: whether one comes next, and what it is charged.

A batch competes with the session's other tasks at the position of its first item. It takes one slot, and is never
prefetched. Its first item carries the whole charge for named limits.
"""

from __future__ import annotations

from collections.abc import Iterable

from tq import limits
from tq.model.batches import BatchRule
from tq.model.named_limits import LimitKind, LimitUse
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts.feature_queues import NEEDS_LIMITS
from tq.statemachine.attempts.session_state import Session
from tq.statemachine.batches.gather import Batch, BatchLanes, gather
from tq.statemachine.limits import charges, key_limits, task_limits
from tq.statemachine.limits.named_limit import UNLIMITED, NamedLimit
from tq.statemachine.tasks.task import Task
from tq.statemachine.tasks.transitions import must_load
from tq.store import keys
from tq.store.txn import Pair


class BatchClaim:
    """The batches that one claim can take."""

    def __init__(self, ctx: ApplyContext, session: Session) -> None:
        self._ctx = ctx
        self._session = session
        self._lanes = BatchLanes(ctx.txn, session, ctx.types, ctx.ready_index)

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
