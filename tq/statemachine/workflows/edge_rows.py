"""The encoding of the row that lists a task's dependencies. ``dependency_edges.py`` describes all related rows."""

import struct
from typing import Final

from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

Edges = tuple[tuple[bytes, int], ...]
"""``(parent, condition)`` pairs."""

TIMES: Final = struct.Struct(">QQQQ")
"""delay_ms, not_before_ms, expires_in_ms and deadline_ms. 0 means unset."""
EDGE: Final = struct.Struct(">16sB")


def read_edges(txn: ReadTxn, id: bytes) -> Edges:
    """Return a task's dependencies as ``(parent ID, condition)`` pairs."""
    raw = txn.get(Table.KEYS, keys.parents(id))
    # The row starts with the task's delays and time limits (TIMES), which are skipped here.
    return () if raw is None else tuple(EDGE.iter_unpack(raw[TIMES.size :]))
