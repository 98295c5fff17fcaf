"""Indexes the children that a task with ``wait_for_cleanup`` has awaited in its current run.

The worker records a child before it submits that child, so a crash in between leaves no child that the cleanup misses.
A listed child therefore need not exist. The index is derived from the step log, and is deleted with it.

| Key in KEYS                           | Value                             |
|---------------------------------------|-----------------------------------|
| awaited_children(task), record number | CBOR ``cleanup_rows.Children``    |
| awaiting_parent(child)                | the task's ID                     |
"""

from typing import Final

from tq.model import cbor, cleanup_rows
from tq.model.enums import State
from tq.statemachine.durable import references
from tq.statemachine.table_scan import scan
from tq.statemachine.tasks import task as t
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn

SLICE_RECORDS: Final = 100


def add(txn: Txn, parent: bytes, number: int, record: bytes) -> None:
    """Index the children in the parent's step record ``number``, if it lists any."""
    children = cleanup_rows.read_children(record)
    if children is not None and (
        ids := [id for id in children.ids if id != parent and references.is_child(parent, id)]
    ):
        txn.put(Table.KEYS, keys.awaited_children(parent) + keys.pack_u64(number), cbor.dumps([ids, children.queues]))
        txn.put_many(Table.KEYS, [(keys.awaiting_parent(id), parent) for id in ids])


def find_parent(txn: ReadTxn, child: bytes) -> bytes | None:
    return txn.get(Table.KEYS, keys.awaiting_parent(child))


def read_slice(txn: ReadTxn, parent: bytes, below: int) -> tuple[list[cleanup_rows.Children], int]:
    """Return some of the records numbered below ``below``, newest first, and the next bound or 0."""
    prefix = keys.awaited_children(parent)
    rows = txn.scan_back(Table.KEYS, prefix, prefix + keys.pack_u64(below), SLICE_RECORDS)
    records = [cleanup_rows.Children(*cbor.loads(raw)) for _key, raw in rows]
    return records, keys.unpack_u64(rows[-1][0].removeprefix(prefix)) if len(rows) == SLICE_RECORDS else 0


def mark_handled(txn: Txn, parent: bytes) -> None:
    """Mark the dead children of a parent that has succeeded, before its index is deleted.

    The mark is the fence of the child's last attempt, so it does not apply to a failure after a manual retry.
    """
    for _key, raw in scan(txn, Table.KEYS, keys.awaited_children(parent)):
        ids, _queues = cbor.loads(raw)
        for id in ids:
            header = txn.get(Table.TASKS, id)
            # A purge deletes the mark only if the task has HAS_CHILDREN, as every retained child does.
            if header is not None and t.state_of(header) is State.DEAD and t.flags_of(header) & t.HAS_CHILDREN:
                txn.put(Table.KEYS, keys.handled_child(id), keys.pack_u64(t.unpack(id, header).fence))


def is_marked_as_handled(txn: ReadTxn, child: t.Task) -> bool:
    return txn.get(Table.KEYS, keys.handled_child(child.id)) == keys.pack_u64(child.fence)


def delete(txn: Txn, parent: bytes) -> None:
    for key, raw in scan(txn, Table.KEYS, keys.awaited_children(parent)):
        ids, _queues = cbor.loads(raw)
        txn.delete_many(Table.KEYS, [key, *[keys.awaiting_parent(id) for id in ids if find_parent(txn, id) == parent]])
