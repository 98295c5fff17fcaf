"""Checks the rows of staged workflows (``tq/statemachine/workflows/staging.py``)."""

from __future__ import annotations

from collections.abc import Iterator

from tq import limits
from tq.model import cbor
from tq.model.enums import FINAL_STATES, Reason, State
from tq.sim.checkers.tasks import Violation
from tq.statemachine.salvage.rows import read_suffixes, read_tasks
from tq.statemachine.table_scan import scan
from tq.statemachine.tasks.task import read_task
from tq.statemachine.workflows import group, records, staging
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn


def check_staging(txn: ReadTxn) -> Iterator[Violation]:
    """Yield a violation unless every staged task will be activated or discarded, and every row will be deleted."""
    work = [cbor.loads(raw) for _, raw in scan(txn, Table.KEYS, keys.GROUP_WORK)]
    discarding = {id for action, id, *_ in work if action == group.DISCARD_STAGED}
    for id in sorted(discarding ^ {id for id, _ in read_suffixes(txn, keys.discarding(b""))}):
        yield Violation("staging", id.hex(), "the workflow's deletion lacks its row or its work item")
    undecided = set()
    for id, raw in read_suffixes(txn, keys.staged_workflow(b"")):
        undecided.add(workflow := staging.Staged(*cbor.loads(raw)).workflow)
        if (owner := read_task(txn, id)) is None or owner.state in FINAL_STATES or not records.read(txn, workflow):
            yield Violation("staging", id.hex(), "a staged workflow has outlived its owner or its record")
    for id, _ in read_suffixes(txn, keys.discarded_workflows(b"")):
        if read_task(txn, id) is None:
            yield Violation("staging", id.hex(), "the count of discarded workflows has outlived its task")
    known = undecided | discarding | {id for action, id, *_ in work if action == group.ACTIVATE_STAGED}
    listed: set[bytes] = set()
    for suffix, raw in read_suffixes(txn, keys.staged_items(b"")):
        listed.update(staging.unpack_items(raw))
        if (workflow := suffix[: limits.ID_BYTES]) not in known:
            yield Violation("staging", workflow.hex(), "nothing will activate or discard the workflow's items")
    for task in read_tasks(txn):
        if task.reason == Reason.STAGED and (task.id not in listed or task.state is not State.WAITING or task.fence):
            yield Violation("staging", task.id.hex(), "the staged task is unlisted, is not waiting, or has run")
