"""The stored rounds of the lines that ``fair_lines.py`` describes."""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import Final, NamedTuple

from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn

_LINE: Final = struct.Struct(">QQI")


class Line(NamedTuple):
    """One line at one priority. ``current`` is the latest round that was granted, and ``top`` that was assigned."""

    current: int
    top: int
    epoch: int

    def pack(self) -> bytes:
        return _LINE.pack(*self)


def read_line(txn: ReadTxn, queue: int, priority: int, id: bytes) -> Line | None:
    raw = txn.get(Table.KEYS, keys.fair_line(queue, priority, id))
    return None if raw is None else Line(*_LINE.unpack(raw))


def advance_lines(txn: Txn, queue: int, priority: int, ids: Iterable[bytes], round_: int) -> None:
    """Record that a task or request of these lines has started."""
    for id in ids:
        line = read_line(txn, queue, priority, id)
        if line is not None and round_ > line.current:
            txn.put(Table.KEYS, keys.fair_line(queue, priority, id), line._replace(current=round_).pack())
