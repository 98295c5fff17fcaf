"""Keeps the tasks of a plain task's returned workflow from starting until the attempt has reported that workflow.

The requests of such a workflow create real tasks, but these are *staged*: they are waiting, and their delays and time
limits have not begun. The owner's report or completion *activates* them in order. If a later attempt returns another
workflow, or the owner ends unsuccessfully, they are *discarded*: deleted without a tombstone, so that their keys and
IDs are free again. An interrupted attempt has therefore started nothing, whatever the next one returns.

A workflow is activated *early* where staging would make a correct program fail: it uses a queue with a maximum length,
or someone else needs one of its tasks. Its tasks can then run twice, as in older formats, and the broker reports that.
Promises and debounced tasks are never staged, because others act on them from the moment that they exist.

This module has the rows and the decisions. ``staged_parts.py`` applies them to requests and tasks.

| Key in KEYS                     | Value                                                                    |
|---------------------------------|--------------------------------------------------------------------------|
| staged_workflow(owner)          | CBOR ``Staged``                                                          |
| staged_items(workflow) position | the IDs of some tasks and groups that it has created, oldest first       |
| discarding(workflow)            | empty. The row lasts until the workflow's items and record are deleted.  |
| discarded_workflows(owner)      | CBOR ``Discarded``                                                       |

Rejected alternatives: adopting a completely submitted workflow without calling the function again would lose the writes
of middleware that commits after the submission. Deduplicating equal calls across attempts loses intended repeats.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from tq import limits
from tq.model import cbor
from tq.model.enums import State
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.dropped_work import Drop, DropKind
from tq.statemachine.log_formats import STAGING_FORMAT
from tq.statemachine.tasks.task import HAS_CHILDREN, Task
from tq.statemachine.workflows import group, records
from tq.statemachine.workflows.group_record import Group
from tq.statemachine.workflows.records import Workflow
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import Pair, ReadTxn, Txn

ROW_ITEMS_MAX: Final = 100


class Staged(NamedTuple):
    """A task's staged workflow. ``fence`` identifies the latest attempt that has sent one of its requests."""

    workflow: bytes
    fence: int
    task_count: int = 0


class Discarded(NamedTuple):
    """The workflows of a task that were discarded, and the total of their tasks."""

    latest: bytes = b""
    workflow_count: int = 0
    task_count: int = 0


# ---- Reading ----


def read(txn: ReadTxn, owner: bytes) -> Staged | None:
    raw = txn.get(Table.KEYS, keys.staged_workflow(owner))
    return None if raw is None else Staged(*cbor.loads(raw))


def read_discarded(txn: ReadTxn, owner: Task) -> Discarded:
    raw = txn.get(Table.KEYS, keys.discarded_workflows(owner.id)) if owner.flags & HAS_CHILDREN else None
    return Discarded() if raw is None else Discarded(*cbor.loads(raw))


def has_staged_workflows(txn: ReadTxn) -> bool:
    return _read_first(txn, keys.staged_workflow(b"")) is not None


def is_staged(txn: ReadTxn, workflow: Workflow) -> bool:
    staged = read(txn, workflow.owner) if workflow.owner else None
    return staged is not None and staged.workflow == workflow.id


def is_discarding(txn: ReadTxn, workflow_id: bytes) -> bool:
    return txn.get(Table.KEYS, keys.discarding(workflow_id)) is not None


def has_partly_deleted_workflow(txn: ReadTxn, owner: Task) -> bool:
    """Return whether one of a task's workflows is being discarded, so that a new attempt could mistake it for whole."""
    latest = read_discarded(txn, owner).latest
    return bool(latest) and is_discarding(txn, latest)


def is_abandoned(txn: ReadTxn, task: Task) -> bool:
    """Return whether a staged task is ending together with its workflow, and not on its own."""
    workflow = records.find_creator(txn, task)
    if workflow is None:
        return False
    return is_discarding(txn, workflow.id) or (bool(workflow.cancellation) and is_staged(txn, workflow))


def has_repeated_workflow(txn: ReadTxn, owner: Task) -> bool:
    """Return whether a task has submitted another workflow after one whose tasks were able to start."""
    return sum(not is_discarding(txn, each.id) for each in records.list_returned(txn, owner)) > 1


# ---- The list of items ----


def add_items(ctx: ApplyContext, workflow_id: bytes, ids: list[bytes]) -> None:
    prefix = keys.staged_items(workflow_id)
    for start in range(0, len(ids), ROW_ITEMS_MAX):
        write_items(ctx.txn, prefix + keys.POSITION.pack(*ctx.next_position()), ids[start : start + ROW_ITEMS_MAX])


def write_items(txn: Txn, key: bytes, ids: list[bytes]) -> None:
    if ids:
        txn.put(Table.KEYS, key, b"".join(ids))
    else:
        txn.delete(Table.KEYS, key)


def unpack_items(raw: bytes) -> list[bytes]:
    return [raw[start : start + limits.ID_BYTES] for start in range(0, len(raw), limits.ID_BYTES)]


def read_oldest_items(txn: ReadTxn, workflow_id: bytes) -> Pair | None:
    return _read_first(txn, keys.staged_items(workflow_id))


def read_newest_items(txn: ReadTxn, workflow_id: bytes) -> Pair | None:
    prefix = keys.staged_items(workflow_id)
    return next(iter(txn.scan_back(Table.KEYS, prefix, keys.prefix_end(prefix), 1)), None)


def _read_first(txn: ReadTxn, prefix: bytes) -> Pair | None:
    return txn.first(Table.KEYS, prefix, keys.prefix_end(prefix) or b"")


# ---- Decisions ----


def write(txn: Txn, owner: bytes, staged: Staged) -> None:
    txn.put(Table.KEYS, keys.staged_workflow(owner), cbor.dumps(list(staged)))


def activate(ctx: ApplyContext, owner: bytes) -> None:
    """Queue the activation of a task's staged workflow, if it has one."""
    if ctx.state_format >= STAGING_FORMAT and (staged := read(ctx.txn, owner)) is not None:
        ctx.txn.delete(Table.KEYS, keys.staged_workflow(owner))
        group.queue_work(ctx, [group.ACTIVATE_STAGED, staged.workflow, b"", 0, 0])


def activate_early(ctx: ApplyContext, item: Task | Group) -> None:
    """Activate the staged workflow that has created ``item``, if any, because something outside it needs that item."""
    if ctx.state_format >= STAGING_FORMAT and has_staged_workflows(ctx.txn):
        workflow = records.find_creator(ctx.txn, item)
        if workflow is not None and workflow.id != ctx.staging_workflow and is_staged(ctx.txn, workflow):
            activate(ctx, workflow.owner)


def keep_cancelled(ctx: ApplyContext, ids: Iterable[bytes]) -> None:
    """Activate the staged workflows to whose cancelled or skipped items a new submission refers.

    Such an item can no longer be deleted, and only its workflow's record lets a later attempt restart it.
    """
    if ctx.state_format >= STAGING_FORMAT and has_staged_workflows(ctx.txn):
        for id in ids:
            if (item := records.read_item(ctx.txn, id)) is not None and item.state in (State.CANCELLED, State.SKIPPED):
                activate_early(ctx, item)


def discard(ctx: ApplyContext, owner: Task) -> None:
    """Queue the deletion of a task's staged workflow, if it has one."""
    txn = ctx.txn
    if ctx.state_format < STAGING_FORMAT or (staged := read(txn, owner.id)) is None:
        return
    earlier = read_discarded(txn, owner)
    discarded = Discarded(staged.workflow, earlier.workflow_count + 1, earlier.task_count + staged.task_count)
    txn.delete(Table.KEYS, keys.staged_workflow(owner.id))
    txn.put(Table.KEYS, keys.discarded_workflows(owner.id), cbor.dumps(list(discarded)))
    txn.put(Table.KEYS, keys.discarding(staged.workflow), b"")
    group.queue_work(ctx, [group.DISCARD_STAGED, staged.workflow, b"", 0, 0])
    note(ctx, owner, "discarded_workflow", staged.task_count)


def note(ctx: ApplyContext, owner: Task, kind: DropKind, task_count: int = 0) -> None:
    """Record the fate of one of a task's workflows, for the log and ``tq doctor``."""
    queue, type_ = ctx.queues.name_of(owner.queue), ctx.types.name_of(owner.type)
    ctx.dropped_work.add(Drop(kind, queue, type_, owner.id, ctx.time_ms, task_count=task_count))
