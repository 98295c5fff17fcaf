"""CANCEL: at once where the task does not run; otherwise its worker is told, and has until the grace is over.

A task that its handler has left to others (``statemachine/workflows/delegation.py``) takes these along, and what they
wait for: whatever was submitted since that attempt began, and nobody else waits for. So does one whose function waits
(``awaiting.py``) with what that has submitted. One after the other, as work that is done in slices:
``[ABANDON, ids, nothing, since when, grace]``. Members of a group go with that.
"""

from __future__ import annotations

from typing import Any

from tq import limits
from tq.errors import NotFound, to_wire
from tq.model.enums import FINAL_STATES, EventKind, State
from tq.statemachine import stored_text
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import Cancel, Timer
from tq.statemachine.durable import suspension_record, undo
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Event, Task
from tq.statemachine.tasks.transitions import QUEUED_STATES, emit, load, save, to_final
from tq.statemachine.workflows import dependency_edges, group, inputs
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn


def cancel(entry: ApplyContext, command: Cancel) -> list[Any]:
    """A CancelItem each, also of a group: RUNNING means cancelling; an end is the one that came first."""
    return [cancel_one(entry, id, command.grace_ms) for id in command.ids]


def cancel_one(entry: ApplyContext, id: bytes, grace_ms: int) -> list[Any]:
    task = load(entry, id)
    if task is None:
        found = group.load(entry, id)
        if found is not None:
            group.cancel(entry, found, grace_ms)
            return [int(found.state), None]
        return [None, to_wire(task_not_found(entry.txn, id))]
    cancel_task(entry, task, grace_ms)
    return [int(task.state), None]


def cancel_task(entry: ApplyContext, task: Task, grace_ms: int) -> None:
    """Of an ended one nothing changes, but that it need not wait for being undone."""
    if task.state in QUEUED_STATES:
        cancel_children(entry, task, grace_ms)
        to_final(entry, task, Event.CANCEL, State.CANCELLED)
    elif task.state is State.RUNNING:
        _request_cancellation(entry, task, grace_ms)
    elif task.flags & t.HAS_CHECKPOINT:
        undo.start_early(entry, task)


def cancel_children(entry: ApplyContext, task: Task, grace_ms: int) -> None:
    """A task is about to end, maybe before those that it was left to, or waits for, or did until it was woken."""
    last = suspension_record.read(entry.txn, task.id) if task.flags & t.HAS_PARENTS else None
    if last is not None and last.fence == task.fence:  # it has not run since
        queue_child_cancellations(entry, task, last.children, grace_ms)
        return
    followed = inputs.read_delegate(entry.txn, task.id) if task.state is State.WAITING else None
    if followed is not None:
        group.queue_work(entry, [group.ABANDON, followed[0], b"", task.started_ms, grace_ms])


def queue_child_cancellations(entry: ApplyContext, task: Task, ids: list[bytes], grace_ms: int) -> None:
    """What a function has submitted, in whichever of its runs, and waits for."""
    for at in range(0, len(ids), limits.AWAITED_MAX):
        some = b"".join(ids[at : at + limits.AWAITED_MAX])
        group.queue_work(entry, [group.ABANDON, some, b"", task.created_ms, grace_ms])


def cancel_if_orphaned(entry: ApplyContext, id: bytes, since_ms: int, grace_ms: int) -> None:
    """Nobody waits any more for what an attempt has submitted, unless somebody else does."""
    txn = entry.txn
    task = load(entry, id)
    item = group.load(entry, id) if task is None else task
    if item is None or item.state in FINAL_STATES or item.created_ms < since_ms or item.member is not None:
        return
    if dependency_edges.is_awaited(txn, id):
        return
    if task is None:
        group.cancel(entry, item, grace_ms)  # type: ignore[arg-type]  # it is one
        return
    if (
        task.state is State.WAITING
        and not suspension_record.is_suspended(task)
        and inputs.read_delegate(txn, id) is None
    ):
        for parent, _on in dependency_edges.unresolved_edges(txn, task):
            group.queue_work(entry, [group.ABANDON, parent, b"", since_ms, grace_ms])
    cancel_task(entry, task, grace_ms)


def _request_cancellation(entry: ApplyContext, task: Task, grace_ms: int) -> None:
    """A second cancel can only shorten the grace."""
    t.check_transition(task.state, Event.CANCEL, State.RUNNING)
    until = entry.time_ms + grace_ms
    if task.is_cancelling:
        if until >= task.state_value:
            return
        entry.txn.delete(Table.TIMERS, keys.timer(Timer.GRACE, task.state_value, task.id))
    task.flags |= t.CANCELLING
    task.state_value = until
    entry.txn.put(Table.TIMERS, keys.timer(Timer.GRACE, until, task.id), b"")
    save(entry, task)
    emit(entry, EventKind.CANCELLING, task, grace_ms)
    entry.cancels.append((task.id, task.fence, task.session, grace_ms))


def task_not_found(txn: ReadTxn, id: bytes) -> NotFound:
    """The error for a task that is not there: never was, or is purged."""
    raw = txn.get(Table.TOMBSTONES, id)
    if raw is None:
        return NotFound(stored_text.TASK_UNKNOWN.format(id=id.hex()), detail={"purged": False})
    return NotFound(stored_text.TASK_PURGED.format(id=id.hex()), detail={"purged": True})
