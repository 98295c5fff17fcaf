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
from tq.model.enums import ENDS, EventKind, State
from tq.statemachine import stored_text
from tq.statemachine.apply_context import Entry
from tq.statemachine.commands import Cancel, Timer
from tq.statemachine.durable import suspension_record, undo
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Event, Task
from tq.statemachine.tasks.transitions import IDLE, emit, load, save, to_end
from tq.statemachine.workflows import dependency_edges, group, inputs
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn


def cancel(entry: Entry, command: Cancel) -> list[Any]:
    """A CancelItem each, also of a group: RUNNING means cancelling; an end is the one that came first."""
    return [cancel_one(entry, id, command.grace_ms) for id in command.ids]


def cancel_one(entry: Entry, id: bytes, grace_ms: int) -> list[Any]:
    task = load(entry, id)
    if task is None:
        found = group.load(entry, id)
        if found is not None:
            group.cancel(entry, found, grace_ms)
            return [int(found.state), None]
        return [None, to_wire(missing(entry.txn, id))]
    cancel_task(entry, task, grace_ms)
    return [int(task.state), None]


def cancel_task(entry: Entry, task: Task, grace_ms: int) -> None:
    """Of an ended one nothing changes, but that it need not wait for being undone."""
    if task.state in IDLE:
        abandon(entry, task, grace_ms)
        to_end(entry, task, Event.CANCEL, State.CANCELLED)
    elif task.state is State.RUNNING:
        _ask(entry, task, grace_ms)
    elif task.flags & t.HAS_CHECKPOINT:
        undo.hasten(entry, task)


def abandon(entry: Entry, task: Task, grace_ms: int) -> None:
    """A task is about to end, maybe before those that it was left to, or waits for, or did until it was woken."""
    last = suspension_record.last(entry.txn, task.id) if task.flags & t.HAS_PARENTS else None
    if last is not None and last.fence == task.fence:  # it has not run since
        abandon_own(entry, task, last.own, grace_ms)
        return
    followed = inputs.followed_by(entry.txn, task.id) if task.state is State.WAITING else None
    if followed is not None:
        group.put_work(entry, [group.ABANDON, followed[0], b"", task.started, grace_ms])


def abandon_own(entry: Entry, task: Task, ids: list[bytes], grace_ms: int) -> None:
    """What a function has submitted, in whichever of its runs, and waits for."""
    for at in range(0, len(ids), limits.AWAITED_MAX):
        some = b"".join(ids[at : at + limits.AWAITED_MAX])
        group.put_work(entry, [group.ABANDON, some, b"", task.created, grace_ms])


def abandoned(entry: Entry, id: bytes, since_ms: int, grace_ms: int) -> None:
    """Nobody waits any more for what an attempt has submitted, unless somebody else does."""
    txn = entry.txn
    task = load(entry, id)
    item = group.load(entry, id) if task is None else task
    if item is None or item.state in ENDS or item.created < since_ms or item.member is not None:
        return
    if dependency_edges.is_awaited(txn, id):
        return
    if task is None:
        group.cancel(entry, item, grace_ms)  # type: ignore[arg-type]  # it is one
        return
    if task.state is State.WAITING and not suspension_record.is_asleep(task) and inputs.followed_by(txn, id) is None:
        for parent, _on in dependency_edges.undecided(txn, task):
            group.put_work(entry, [group.ABANDON, parent, b"", since_ms, grace_ms])
    cancel_task(entry, task, grace_ms)


def _ask(entry: Entry, task: Task, grace_ms: int) -> None:
    """A second cancel can only shorten the grace."""
    t.check(task.state, Event.CANCEL, State.RUNNING)
    until = entry.time_ms + grace_ms
    if task.is_cancelling:
        if until >= task.grace:
            return
        entry.txn.delete(Table.TIMERS, keys.timer(Timer.GRACE, task.grace, task.id))
    task.flags |= t.CANCELLING
    task.grace = until
    entry.txn.put(Table.TIMERS, keys.timer(Timer.GRACE, until, task.id), b"")
    save(entry, task)
    emit(entry, EventKind.CANCELLING, task, grace_ms)
    entry.cancels.append((task.id, task.fence, task.session, grace_ms))


def missing(txn: ReadTxn, id: bytes) -> NotFound:
    """The error for a task that is not there: never was, or is purged."""
    raw = txn.get(Table.TOMBSTONES, id)
    if raw is None:
        return NotFound(stored_text.TASK_UNKNOWN.format(id=id.hex()), detail={"purged": False})
    return NotFound(stored_text.TASK_PURGED.format(id=id.hex()), detail={"purged": True})
