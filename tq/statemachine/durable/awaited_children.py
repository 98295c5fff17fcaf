"""Indexes the children that a task with ``wait_for_cleanup`` has awaited in its current run.

The worker records a child before it submits that child, so a crash in between leaves no child that the cleanup misses.
A listed child therefore need not exist. The index is derived from the step log, and is deleted with it.

| Key in KEYS                           | Value                             |
|---------------------------------------|-----------------------------------|
| awaited_children(task), record number | CBOR list of the children's IDs   |
| awaiting_parent(child)                | the task's ID                     |
"""

from __future__ import annotations

from typing import Final

from tq.model import cbor, cleanup_rows
from tq.statemachine.durable import references
from tq.statemachine.table_scan import scan
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn

SLICE_RECORDS: Final = 100


def add(txn: Txn, parent: bytes, number: int, record: bytes) -> None:
    """Index the children in the parent's step record ``number``, if it lists any."""
    ids = [
        id
        for id in cleanup_rows.read_children(record)
        if id != parent and references.is_child(parent, id) and find_parent(txn, id) in (None, parent)
    ]
    if ids:
        txn.put(Table.KEYS, keys.awaited_children(parent) + keys.pack_u64(number), cbor.dumps(ids))
        txn.put_many(Table.KEYS, [(keys.awaiting_parent(id), parent) for id in ids])


def find_parent(txn: ReadTxn, child: bytes) -> bytes | None:
    return txn.get(Table.KEYS, keys.awaiting_parent(child))


def read_slice(txn: ReadTxn, parent: bytes, below: int) -> tuple[list[bytes], int]:
    """Return some children from the records numbered below ``below``, newest first, and the next bound or 0."""
    prefix = keys.awaited_children(parent)
    rows = txn.scan_back(Table.KEYS, prefix, prefix + keys.pack_u64(below), SLICE_RECORDS)
    ids = [id for _key, raw in rows for id in reversed(cbor.loads(raw))]
    return ids, keys.unpack_u64(rows[-1][0].removeprefix(prefix)) if len(rows) == SLICE_RECORDS else 0


def delete(txn: Txn, parent: bytes) -> None:
    for key, raw in scan(txn, Table.KEYS, keys.awaited_children(parent)):
        txn.delete_many(Table.KEYS, [key, *map(keys.awaiting_parent, cbor.loads(raw))])
