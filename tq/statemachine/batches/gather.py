"""Decides which tasks form a lane's next batch, and when it is ready. Claims, the leader and ``tq explain`` ask here.

A batch is not stored before it starts: it is the first tasks (*items*) of one lane, in queue order. It is ready when it
cannot grow, when it has an item of a halved batch (``halving.py``), or when its oldest item has waited long enough.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator
from typing import Final, NamedTuple

from tq import limits
from tq.model.batches import BatchRule
from tq.model.enums import Feature
from tq.statemachine import format_version
from tq.statemachine.attempts import feature_queues
from tq.statemachine.attempts.ready_index import ReadyIndex
from tq.statemachine.attempts.session_state import Session
from tq.statemachine.limits.gates import Gates
from tq.statemachine.log_formats import ORDERED_DEBOUNCE_FORMAT
from tq.statemachine.queues.interning import NameTable
from tq.statemachine.tasks import task as t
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

    def __init__(self, txn: ReadTxn, session: Session, types: NameTable, ready_index: ReadyIndex) -> None:
        self._txn = txn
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
            lanes = [(lane, rule) for lane, rule in self.rules.items() if lane in ready_lanes]
            if self._takes_gated:
                lanes += [(lane.number, self.rules[lane.base]) for lane in gates.open_lanes([queue], self.rules)]
            for lane, rule in lanes:
                yield gather(self._txn, keys.READY_PAIR.pack(queue, lane), rule)
