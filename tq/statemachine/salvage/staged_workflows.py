"""Makes sure that every staged task is activated, discarded or reported as incomplete."""

from __future__ import annotations

from itertools import count

from tq import limits
from tq.model import cbor
from tq.model.enums import Reason
from tq.statemachine.salvage.rows import Losses, add_if_missing, read_suffixes, read_tasks
from tq.statemachine.table_scan import scan
from tq.statemachine.tasks.task import read_task
from tq.statemachine.workflows import group, staging
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import Txn


def rebuild(txn: Txn, losses: Losses) -> None:
    """Continue the deletions. Nothing else shows whether a workflow was reported, so no lost activation is guessed."""
    work = [cbor.loads(raw) for _, raw in scan(txn, Table.KEYS, keys.GROUP_WORK)]
    activating = {id for action, id, *_ in work if action == group.ACTIVATE_STAGED}
    discarding = {id for action, id, *_ in work if action == group.DISCARD_STAGED}
    for id in sorted(discarding):
        add_if_missing(txn, Table.KEYS, keys.discarding(id))
    # No log entry has the index 0, so these positions are unused.
    free_keys = (keys.group_work(keys.POSITION.pack(0, ordinal)) for ordinal in count())
    for id, _ in read_suffixes(txn, keys.discarding(b"")):
        if id not in discarding:
            txn.put(Table.KEYS, next(free_keys), cbor.dumps([group.DISCARD_STAGED, id, b"", 0, 0]))
            discarding.add(id)
    known = activating | discarding
    for owner, raw in read_suffixes(txn, keys.staged_workflow(b"")):
        if read_task(txn, owner) is None:
            txn.delete(Table.KEYS, keys.staged_workflow(owner))
        else:
            known.add(staging.Staged(*cbor.loads(raw)).workflow)
    listed: set[bytes] = set()
    for suffix, raw in read_suffixes(txn, keys.staged_items(b"")):
        if suffix[: limits.ID_BYTES] in known:
            listed.update(staging.unpack_items(raw))
        else:
            txn.delete(Table.KEYS, keys.staged_items(suffix))
    for task in read_tasks(txn):
        if task.reason == Reason.STAGED and task.id not in listed:
            losses.incomplete.setdefault(task.id, "dependencies")
