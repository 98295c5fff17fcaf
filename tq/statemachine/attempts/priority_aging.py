"""Priority aging, which implements a queue's ``wait_max`` so that low-priority tasks cannot starve.

A queue is overdue for a worker if the first task of some lane and priority that the worker can run has been pending for
longer than ``wait_max``. While that is so, every tenth grant goes to the task that has been pending longest. The number
of grants since the last such grant is stored in KEYS, and is deleted when no task is overdue.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from tq.statemachine.tasks import task as t
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import Pair

if TYPE_CHECKING:
    from tq.statemachine.apply_context import ApplyContext

AGED_GRANT_INTERVAL: Final = 10
_PREFIX_BYTES: Final = keys.READY_PAIR.size + 1  # The queue, lane and priority at the start of a READY key.
_Head = tuple[int, bytes, Pair]
"""The first task of a lane and priority, as ``(pending since, position, READY row)``."""


class HeadCache:
    """The first task of each lane and priority, cached for the duration of one claim.

    A grant normally invalidates only its own entry. Granting a task with a key limit can add tasks to any lane, so it
    clears the cache.
    """

    def __init__(self, lanes: set[int]) -> None:
        self._types = lanes
        self._by_queue: dict[int, dict[bytes, _Head]] = {}

    def find_oldest(self, ctx: ApplyContext, queue: int) -> _Head | None:
        """Return ``(pending since, position, READY row)`` for the queue's longest-waiting candidate, or None.

        The candidates are the first task of each task type and priority that the worker can run.
        """
        heads = self._by_queue.get(queue)
        if heads is None:
            heads = self._by_queue[queue] = dict(self._read(ctx, queue))
        return min(heads.values(), default=None)

    def record_grants(self, ctx: ApplyContext, rows: list[Pair], *, is_limited: bool) -> None:
        """Re-read the first task of each lane and priority from which one of these READY rows was granted.

        ``is_limited`` means that a granted task had a key limit. That can change any lane, so the whole cache is
        cleared.
        """
        if is_limited:
            self._by_queue.clear()
        for prefix in sorted({key[:_PREFIX_BYTES] for key, _ in rows}):
            heads = self._by_queue.get(keys.U32.unpack_from(prefix)[0])
            if heads is not None:
                del heads[prefix]
                heads.update(_read_head(ctx, prefix, keys.prefix_end(prefix) or b""))

    def _read(self, ctx: ApplyContext, queue: int) -> Iterator[tuple[bytes, _Head]]:
        """Yield ``(key prefix, head)`` for each lane and priority of the queue that has ready tasks."""
        for type_ in self._types.intersection(ctx.ready_index.types_by_queue.get(queue, ())):
            lane_key = keys.READY_PAIR.pack(queue, type_)
            start, stop = lane_key, keys.prefix_end(lane_key) or b""
            while start < stop and (head := _read_head(ctx, start, stop)):
                yield from head
                start = keys.prefix_end(head[0][0]) or b""


def _read_head(ctx: ApplyContext, start: bytes, stop: bytes) -> list[tuple[bytes, _Head]]:
    """Return the first ready task in a key range as ``[(key prefix, (pending since, position, row))]``, or an empty
    list.
    """
    row = ctx.txn.first(Table.READY, start, stop)
    if row is None:
        return []
    since_ms = int(keys.U64.unpack_from(ctx.txn.get(Table.TASKS, row[1]) or b"", t.DUE_OFFSET)[0])
    return [(row[0][:_PREFIX_BYTES], (since_ms, row[0][_PREFIX_BYTES:], row))]


class AgingDecision:
    """Whether a claim's next grant must go to an overdue task.

    Attributes:
        aged_row: The READY row to grant regardless of priority, or None for the normal order.
        has_overdue_task: Whether any queue is overdue. The claim must then grant one task at a time.
    """

    def __init__(self, ctx: ApplyContext, queues: list[int], heads: HeadCache) -> None:
        """Choose the oldest task of an overdue queue if AGED_GRANT_INTERVAL grants have passed while it was overdue.

        A queue is overdue if its oldest task has been pending for longer than ``wait_max``.
        """
        self.aged_row: Pair | None = None
        self.has_overdue_task = False
        self._counts: dict[int, int] = {}  # Each queue's counter after the next grant.
        for queue in queues:
            wait_max_ms = ctx.queue_settings.wait_max_ms.get(queue)
            if wait_max_ms is None:
                continue
            oldest = heads.find_oldest(ctx, queue)
            if oldest is None or ctx.time_ms - oldest[0] <= wait_max_ms:
                self._counts[queue] = 0
                continue
            self.has_overdue_task = True
            count = self._counts[queue] = 1 + int.from_bytes(ctx.txn.get(Table.KEYS, keys.late(queue)) or b"", "big")
            if count >= AGED_GRANT_INTERVAL and self.aged_row is None:
                self.aged_row = oldest[2]
                self._counts[queue] = 0

    def record_grant(self, ctx: ApplyContext) -> None:
        """Store the queues' grant counters after the grant has been made."""
        for queue, count in self._counts.items():
            if count:
                ctx.txn.put(Table.KEYS, keys.late(queue), keys.U32.pack(count))
            else:
                ctx.txn.delete(Table.KEYS, keys.late(queue))
