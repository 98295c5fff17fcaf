"""``wait_max`` of a queue: who has waited for long starts at last, whatever its priority.

While the first in line of one of its types and priorities has waited for longer than that, every tenth task that is
granted to who could take it is the one that has waited for longest. How many were granted since stands in KEYS;
nothing does while nobody waits for too long.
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
_PREFIX_BYTES: Final = keys.READY_PAIR.size + 1  # of a key in READY: queue, type and priority
_Head = tuple[int, bytes, Pair]
"""Since when it waits, its place, and its row in READY."""


class HeadCache:
    """Of a claim: who is first in line, for each type and priority. They are read once; a
    grant changes its own line alone, unless the task had limits: then others may follow anywhere."""

    def __init__(self, types: set[int]) -> None:
        self._types = types
        self._by_queue: dict[int, dict[bytes, _Head]] = {}

    def find_oldest(self, entry: ApplyContext, queue: int) -> _Head | None:
        heads = self._by_queue.get(queue)
        if heads is None:
            heads = self._by_queue[queue] = dict(self._read(entry, queue))
        return min(heads.values(), default=None)

    def record_grants(self, entry: ApplyContext, rows: list[Pair], *, is_limited: bool) -> None:
        if is_limited:
            self._by_queue.clear()
        for line in sorted({key[:_PREFIX_BYTES] for key, _ in rows}):
            heads = self._by_queue.get(keys.U32.unpack_from(line)[0])
            if heads is not None:
                del heads[line]
                heads.update(_read_head(entry, line, keys.prefix_end(line) or b""))

    def _read(self, entry: ApplyContext, queue: int) -> Iterator[tuple[bytes, _Head]]:
        for type_ in self._types.intersection(entry.ready_index.types_by_queue.get(queue, ())):
            pair = keys.READY_PAIR.pack(queue, type_)
            start, stop = pair, keys.prefix_end(pair) or b""
            while start < stop and (found := _read_head(entry, start, stop)):
                yield from found
                start = keys.prefix_end(found[0][0]) or b""


def _read_head(entry: ApplyContext, start: bytes, stop: bytes) -> list[tuple[bytes, _Head]]:
    """The first one in this range, with its line, if there is one."""
    row = entry.txn.first(Table.READY, start, stop)
    if row is None:
        return []
    since_ms = int(keys.U64.unpack_from(entry.txn.get(Table.TASKS, row[1]) or b"", t.DUE_OFFSET)[0])
    return [(row[0][:_PREFIX_BYTES], (since_ms, row[0][_PREFIX_BYTES:], row))]


class AgingDecision:
    """Of a claim, for its next task. ``row``: in READY, if it is one that has waited for long."""

    def __init__(self, entry: ApplyContext, queues: list[int], heads: HeadCache) -> None:
        self.aged_row: Pair | None = None
        self.has_overdue_task = False
        self._counts: dict[int, int] = {}  # by queue, behind this task
        for queue in queues:
            wait_max_ms = entry.queue_settings.wait_max_ms.get(queue)
            if wait_max_ms is None:
                continue
            oldest = heads.find_oldest(entry, queue)
            if oldest is None or entry.time_ms - oldest[0] <= wait_max_ms:
                self._counts[queue] = 0
                continue
            self.has_overdue_task = True
            count = self._counts[queue] = 1 + int.from_bytes(entry.txn.get(Table.KEYS, keys.late(queue)) or b"", "big")
            if count >= AGED_GRANT_INTERVAL and self.aged_row is None:
                self.aged_row = oldest[2]
                self._counts[queue] = 0

    def record_grant(self, entry: ApplyContext) -> None:
        for queue, count in self._counts.items():
            if count:
                entry.txn.put(Table.KEYS, keys.late(queue), keys.U32.pack(count))
            else:
                entry.txn.delete(Table.KEYS, keys.late(queue))
