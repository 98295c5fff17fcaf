"""An in-memory index of which queues and lanes have ready tasks, so that a claim reads only what it needs.

The READY table holds the order of the tasks. This index holds the number of tasks in each queue and lane. For a queue
that is claimed from for several lanes at once, it also holds the sorted *heads*, which are the first task of each lane.
A claim's cost therefore depends on what it takes, not on how many tasks or task types are waiting. The index is derived
from the store and is rebuilt with the state machine. In this module, ``type_`` is a lane number
(``feature_queues.py``).

Heads are maintained lazily: removing a task marks its lane as stale, and the next claim that needs the head reads it.

Rejected alternative: one order per queue across all types, because a claim would scan past tasks that it cannot run.
"""

from __future__ import annotations

from collections.abc import Iterator

from sortedcontainers import SortedList

from tq.statemachine.queues.counts import TaskCounts
from tq.statemachine.table_scan import scan
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

QueueLane = tuple[int, int]
Position = bytes  # A keys.READY_POSITION: 255 - priority, log index and ordinal.

FEW_TYPES_RATIO = 4  # If a queue has this many times more lanes than a session runs, read only the session's lanes.


class _QueueHeads:
    """The first ready task of each lane in one queue.

    Attributes:
        heads: The position of each lane's first task.
        order: ``(position, lane)`` for each entry of ``heads``, sorted.
        stale: The lanes whose first task must be read from the store.
    """

    __slots__ = ("heads", "order", "stale")

    def __init__(self, types: dict[int, None]) -> None:
        self.heads: dict[int, Position] = {}
        self.order: SortedList = SortedList()
        self.stale: dict[int, None] = dict(types)

    def put(self, type_: int, position: Position) -> None:
        """Update the cached first task of a lane (``type_``) if a task added at ``position`` sorts before it.

        A lane that is marked as stale is skipped, because its first task will be read from the store anyway.
        """
        if type_ in self.stale:
            return
        head = self.heads.get(type_)
        if head is None or position < head:
            if head is not None:
                self.order.remove((head, type_))
            self.heads[type_] = position
            self.order.add((position, type_))

    def drop(self, type_: int, has_more: bool) -> None:
        """Forget the cached first task of a lane (``type_``) from which tasks were removed.

        If the lane still has tasks (``has_more``), it is marked as stale, so that the next claim reads its new first
        task.
        """
        head = self.heads.pop(type_, None)
        if head is not None:
            self.order.remove((head, type_))
        if has_more:
            self.stale[type_] = None
        else:
            self.stale.pop(type_, None)


class ReadyIndex:
    """The number of ready tasks in each queue and lane, and the cached heads of the queues."""

    def __init__(self, txn: ReadTxn, counts: TaskCounts) -> None:
        self.counts_by_lane: dict[QueueLane, int] = {}
        self.types_by_queue: dict[int, dict[int, None]] = {}
        self._counts = counts
        self._heads_by_queue: dict[int, _QueueHeads] = {}
        for key, value in scan(txn, Table.COUNTS, b"r"):
            _, queue, type_ = keys.COUNT_READY.unpack(key)
            self.counts_by_lane[queue, type_] = keys.unpack_u64(value)
            self.types_by_queue.setdefault(queue, {})[type_] = None

    def add(self, queue_lane: QueueLane, count: int, position: Position) -> None:
        """Record that ``count`` tasks were added to READY, the first of them at ``position``."""
        queue, type_ = queue_lane
        old_count = self.counts_by_lane.get(queue_lane, 0)
        self.counts_by_lane[queue_lane] = old_count + count
        if not old_count:
            self.types_by_queue.setdefault(queue, {})[type_] = None
        queue_heads = self._heads_by_queue.get(queue)
        if queue_heads is not None:
            queue_heads.put(type_, position)
        self._counts.add(keys.count_ready(queue, type_), count)

    def remove(self, queue_lane: QueueLane, count: int) -> None:
        """Record that ``count`` tasks were removed from READY."""
        queue, type_ = queue_lane
        remaining = self.counts_by_lane[queue_lane] - count
        assert remaining >= 0, f"the ready count of (queue, type) {queue_lane} fell below zero"
        if remaining:
            self.counts_by_lane[queue_lane] = remaining
        else:
            del self.counts_by_lane[queue_lane]
            types = self.types_by_queue[queue]
            del types[type_]
            if not types:
                del self.types_by_queue[queue]
        queue_heads = self._heads_by_queue.get(queue)
        if queue_heads is not None:
            if queue in self.types_by_queue:
                queue_heads.drop(type_, remaining > 0)
            else:
                del self._heads_by_queue[queue]
        self._counts.add(keys.count_ready(queue, type_), -count)

    def find_candidates(self, queues: list[int], types: set[int]) -> list[tuple[int, int]]:
        """Return ``(index in queues, queue)`` for each queue that has ready tasks in one of these lanes."""
        by_queue = self.types_by_queue
        return [
            (rank, queue)
            for rank, queue in enumerate(queues)
            if (ready_types := by_queue.get(queue)) is not None and not _are_disjoint(ready_types, types)
        ]

    def find_only_type(self, queue: int, types: set[int]) -> int | None:
        """Return the lane if exactly one of ``types`` has ready tasks in the queue, otherwise None."""
        ready_types = self.types_by_queue[queue]
        smaller, larger = (ready_types, types) if len(ready_types) <= len(types) else (types, ready_types)
        match = None
        for type_ in smaller:
            if type_ in larger:
                if match is not None:
                    return None
                match = type_
        return match

    def heads_in_order(self, txn: ReadTxn, queue: int, types: set[int]) -> Iterator[tuple[Position, int]]:
        """Iterate over ``(position, lane)`` for the first ready task of each lane in ``types``, in grant order.

        If the worker runs only a few of the queue's lanes, only those are read and sorted. The iterator becomes invalid
        as soon as a task is added or removed.
        """
        ready_types = self.types_by_queue[queue]
        queue_heads = self._heads_by_queue.get(queue)
        if queue_heads is None:
            queue_heads = self._heads_by_queue[queue] = _QueueHeads(ready_types)
        if len(types) * FEW_TYPES_RATIO <= len(ready_types):
            claimable = [type_ for type_ in types if type_ in ready_types]
            self._refresh_heads(txn, queue, queue_heads, [type_ for type_ in claimable if type_ in queue_heads.stale])
            return iter(sorted((queue_heads.heads[type_], type_) for type_ in claimable))
        self._refresh_heads(txn, queue, queue_heads, list(queue_heads.stale))
        return (head for head in queue_heads.order if head[1] in types)

    def _refresh_heads(self, txn: ReadTxn, queue: int, queue_heads: _QueueHeads, types: list[int]) -> None:
        """Read the first task of each of these stale lanes from the store."""
        for type_ in types:
            prefix = keys.READY_PAIR.pack(queue, type_)
            rows = txn.scan(Table.READY, prefix, keys.prefix_end(prefix), 1)
            position = rows[0][0][keys.READY_PAIR.size :]
            queue_heads.heads[type_] = position
            queue_heads.order.add((position, type_))
            del queue_heads.stale[type_]


def _are_disjoint(ready_types: dict[int, None], types: set[int]) -> bool:
    """Return whether the two collections share no lane, iterating over the smaller one."""
    return types.isdisjoint(ready_types) if len(ready_types) <= len(types) else ready_types.keys().isdisjoint(types)
