"""A sorted set of small, expiring records, packed into *blocks* that each fill one page of the store.

A row per record would cost its key, LMDB's row header, a timer that repeats the key, and the free space of half-full
pages. That is more than the record itself. A block is one row with about a hundred records and one timer.

A record has a fixed size, and starts with its ID and its expiry time. A block is its earliest expiry time followed by
its records in the order of their IDs. Its key ends with its last ID, so the first block at or after an ID is the only
one that can contain it. Clients generate time-ordered IDs, so a slice of work usually changes only a few blocks.

Invariants:

- Blocks are never empty, and their ID ranges do not overlap.
- Each block has one TOMBSTONE timer, at its earliest expiry time and with its last ID. The timer's value is the
  ``tag`` of the set.
- A block that overflows or falls below half of its capacity shares its records evenly with its neighbours. Records
  that arrive out of order would otherwise leave most pages half empty.

Rejected alternative: one block per slice of work, in the order of expiry. A lookup would have to search all of them.
"""

import struct
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from itertools import pairwise
from typing import Final

from tq.limits import ID_BYTES
from tq.statemachine.commands import Timer
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import Pair, ReadTxn, Txn

TIME_BYTES: Final = 6
BLOCK_BYTES_MAX: Final = 4_080  # LMDB stores a value of this size in a single page of 4 KiB.
_NEIGHBOURS: Final = 2  # Three full blocks become four that are three quarters full.
_TIME_END: Final = ID_BYTES + TIME_BYTES
_SPLICED_MAX: Final = 4  # Up to this many records are inserted into a block without unpacking it.


def pack_time(time_ms: int) -> bytes:
    """Encode an expiry time. Times beyond the year 10889 do not fit, and are stored as the latest time that does."""
    return min(time_ms, (1 << 8 * TIME_BYTES) - 1).to_bytes(TIME_BYTES)


class RecordBlocks:
    """The records of one size in TOMBSTONES. ``tag`` is one byte that tells this set from the others."""

    def __init__(self, tag: bytes, record_bytes: int) -> None:
        self.tag = tag
        self._size = record_bytes
        self._capacity = (BLOCK_BYTES_MAX - TIME_BYTES) // record_bytes
        self._start = keys.tombstone_block(tag)
        self._stop = keys.tombstone_block(bytes((tag[0] + 1,)))

    def find(self, txn: ReadTxn, id: bytes) -> bytes | None:
        """Return the record with this ID, or None."""
        block = txn.first(Table.TOMBSTONES, self._start + id, self._stop)
        return None if block is None else self._search(block[1], id)

    def contains_any(self, txn: ReadTxn, sorted_ids: Sequence[bytes]) -> bool:
        """Return whether any of these IDs has a record. New time-ordered IDs follow all blocks, and need one lookup."""
        position = 0
        while position < len(sorted_ids):
            block = txn.first(Table.TOMBSTONES, self._start + sorted_ids[position], self._stop)
            if block is None:
                break
            key, value = block
            end = bisect_right(sorted_ids, key[keys.TOMBSTONE_BLOCK_LAST_ID], position)
            if end - position <= _SPLICED_MAX:
                if any(self._search(value, id) for id in sorted_ids[position:end]):
                    return True
            elif not set(self._column(value, 0, ID_BYTES)).isdisjoint(sorted_ids[position:end]):
                return True
            position = end
        return False

    def records(self, block: bytes) -> tuple[bytes, ...]:
        """Return the records in the value of a block."""
        return self._column(block, 0, self._size)

    def insert(self, txn: Txn, records: Iterable[bytes]) -> None:
        """Add records whose IDs are not in the set."""
        new = sorted(records)
        position = 0
        while position < len(new):
            block = txn.first(Table.TOMBSTONES, self._start + new[position][:ID_BYTES], self._stop)
            if block is None:
                self._append(txn, new[position:])
                return
            end = bisect_right(new, block[0][keys.TOMBSTONE_BLOCK_LAST_ID], position)
            if end <= position:
                raise AssertionError(f"{new[position][:ID_BYTES].hex()} already has a tombstone")
            self._replace(txn, block, *self._merge(block[1], new[position:end]))
            position = end

    def expire(self, txn: Txn, last_id: bytes, now_ms: int, limit: int) -> list[bytes]:
        """Remove and return up to ``limit`` records that are due at ``now_ms`` from the block that ends with an ID."""
        key = self._start + last_id
        value = txn.get(Table.TOMBSTONES, key)
        if value is None:
            raise AssertionError(f"the tombstones up to {last_id.hex()} have a timer but are missing from the store")
        times, now, size = list(self._column(value, ID_BYTES, TIME_BYTES)), pack_time(now_ms), self._size
        due = [number for number, time in enumerate(times) if time <= now][:limit]
        offsets = [TIME_BYTES + number * size for number in due]
        kept = b"".join(
            [value[start + size : end] for start, end in pairwise([TIME_BYTES - size, *offsets, len(value)])]
        )
        for number in reversed(due):
            del times[number]
        self._replace(txn, (key, value), min(times, default=b""), kept, has_shrunk=True)
        return [value[offset : offset + size] for offset in offsets]

    def _search(self, block: bytes, id: bytes) -> bytes | None:
        offset = block.find(id, TIME_BYTES)
        # The bytes of an ID can also occur inside a record, or across two records.
        while offset >= 0 and (offset - TIME_BYTES) % self._size:
            offset = block.find(id, offset + 1)
        return None if offset < 0 else block[offset : offset + self._size]

    def _column(self, block: bytes, offset: int, size: int) -> tuple[bytes, ...]:
        """Return the field with this offset and size from each record of a block."""
        return _column_struct(self._size, offset, size, (len(block) - TIME_BYTES) // self._size).unpack(block)

    def _merge(self, block: bytes, new: list[bytes]) -> tuple[bytes, bytes]:
        """Return the earliest expiry time and the joined records of a block together with the sorted ``new`` ones."""
        due = min([block[:TIME_BYTES], *[record[ID_BYTES:_TIME_END] for record in new]])
        if len(new) > _SPLICED_MAX:
            return due, b"".join(sorted([*self.records(block), *new]))
        joined, size = block[TIME_BYTES:], self._size
        for record in new:
            offsets = range(0, len(joined), size)
            offset = size * bisect_right(
                offsets, record, key=lambda at: joined[at : at + ID_BYTES]
            )  # The key is used immediately.
            joined = joined[:offset] + record + joined[offset:]
        return due, joined

    def _append(self, txn: Txn, new: list[bytes]) -> None:
        """Add records that follow all blocks. Later ones will probably follow these, so each block is filled up."""
        joined = b"".join(new)
        for last in txn.scan_back(Table.TOMBSTONES, self._start, self._stop, 1):
            self._delete(txn, last)
            joined = last[1][TIME_BYTES:] + joined
        step = self._capacity * self._size
        self._put_all(txn, [joined[offset : offset + step] for offset in range(0, len(joined), step)])

    def _replace(self, txn: Txn, block: Pair, due: bytes, joined: bytes, *, has_shrunk: bool = False) -> None:
        """Replace a block with the ``joined`` records, whose earliest expiry time is ``due``."""
        key, value = block
        count = len(joined) // self._size
        if count > self._capacity or (has_shrunk and 0 < count < self._capacity // 2):
            self._delete(txn, block)
            self._put_all(txn, self._share_with_neighbours(txn, key, joined))
        elif count and joined.startswith(
            key[keys.TOMBSTONE_BLOCK_LAST_ID], len(joined) - self._size
        ):  # The block keeps its key.
            txn.put(Table.TOMBSTONES, key, due + joined)
            if due != value[:TIME_BYTES]:
                txn.delete(Table.TIMERS, _timer(key, value))
                txn.put(Table.TIMERS, _timer(key, due), self.tag)
        else:
            self._delete(txn, block)
            self._put_all(txn, [joined] if count else [])

    def _share_with_neighbours(self, txn: Txn, key: bytes, joined: bytes) -> Iterator[bytes]:
        """Delete the blocks next to ``key``, and divide their records and ``joined`` evenly into the fewest blocks."""
        before = txn.scan_back(Table.TOMBSTONES, self._start, key, _NEIGHBOURS)[::-1]
        after = txn.scan(Table.TOMBSTONES, key, self._stop, _NEIGHBOURS - len(before))
        for neighbour in (*before, *after):
            self._delete(txn, neighbour)
        joined = b"".join([*[v[TIME_BYTES:] for _, v in before], joined, *[v[TIME_BYTES:] for _, v in after]])
        count = len(joined) // self._size
        blocks = -(-count // self._capacity)
        offsets = [count * number // blocks * self._size for number in range(blocks + 1)]
        return (joined[start:end] for start, end in pairwise(offsets))

    def _put_all(self, txn: Txn, blocks: Iterable[bytes]) -> None:
        """Store new blocks, each given as its joined records."""
        for joined in blocks:
            due = min(self._column(bytes(TIME_BYTES) + joined, ID_BYTES, TIME_BYTES))
            key = self._start + joined[-self._size :][:ID_BYTES]
            txn.put(Table.TOMBSTONES, key, due + joined)
            txn.put(Table.TIMERS, _timer(key, due), self.tag)

    def _delete(self, txn: Txn, block: Pair) -> None:
        txn.delete(Table.TOMBSTONES, block[0])
        txn.delete(Table.TIMERS, _timer(*block))


def _timer(key: bytes, block: bytes) -> bytes:
    """Return the key of a block's timer. Only the expiry time at the start of ``block`` is needed."""
    return keys.timer(Timer.TOMBSTONE, int.from_bytes(block[:TIME_BYTES]), key[keys.TOMBSTONE_BLOCK_LAST_ID])


@cache  # There are at most about a hundred record counts for each field.
def _column_struct(record_bytes: int, offset: int, size: int, count: int) -> struct.Struct:
    return struct.Struct(f">{TIME_BYTES}x" + f"{offset}x{size}s{record_bytes - offset - size}x" * count)
