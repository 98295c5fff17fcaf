"""A function may wait for tasks, groups, or a time: it is put aside, and called again by the first of these.

Theory. A wait is a dependency that the first end decides. The task has a row at each that it waits for, as a child has
at its parents, with the place of this wait. Whichever ends first makes it pending; then its place is another, so what
the others say means nothing to it. It stands where it would be if it had become pending with its last grant, ahead of
what came since.

The machine knows nothing of what the function does. It is told what to wait for, and whether the run asked for what had
woken it: if it did not, the run counts as an attempt, so that a function which never comes further ends.

- A task that waits has the reason ASLEEP. It is counted apart, so that it takes no room in its queue, and holds
  neither a lease nor a slot.
- What is over already makes it pending at once.
- A wait that could never end is refused, as in ``statemachine/workflows/delegation.py``.
- It asks for the results of what it waited for until its next wait (``statemachine/workflows/retention_refs.py``). That
  one removes all rows of this
  one: else a loop with a time-out would leave a row a round.
- What the function has submitted itself ends with it, unless others wait for that (``cancel.py``).

Rejected: to tell the task what has woken it (it looks at all that it needs anyway).
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, Final

from tq.model import cbor
from tq.model.enums import FINAL_STATES, EventKind
from tq.model.task_spec import ON_DONE
from tq.statemachine import stored_text
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.durable import suspension_record
from tq.statemachine.durable.suspension_record import Suspension
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Task
from tq.statemachine.tasks.transitions import ENDED, emit, save, to_suspended
from tq.statemachine.workflows import deadlocks, delegation
from tq.statemachine.workflows.dependencies import NO_TIMES, mark_parent, resume
from tq.statemachine.workflows.dependency_edges import read_edges, read_state
from tq.store import keys
from tq.store.tables import Table

_AWAITABLE_FLAGS: Final = t.HAS_CHILDREN | t.IN_GROUP | t.LIMITED
NO_PROGRESS_ERROR: Final = ["NoProgress", stored_text.NO_PROGRESS, ""]


def validate(entry: ApplyContext, task: Task, items: list[Any]) -> list[str] | None:
    """Why a task cannot wait for these: the error that it fails with."""
    ids = [id for id, _is_own in items]
    if not task.flags & _AWAITABLE_FLAGS and task.id not in ids:
        return None  # nobody can wait for it
    circle = deadlocks.DeadlockDetector(entry.txn, task.id).find_deadlock(*ids) if ids else None
    return None if circle is None else ["InvalidState", stored_text.WAIT_DEADLOCK.format(deadlock=circle), ""]


def suspend_task(entry: ApplyContext, task: Task, body: list[Any]) -> None:
    """A running task waits. body: as of the outcome."""
    items, until_ms, is_further, *_more = body
    txn = entry.txn
    if is_further:
        task.attempt -= 1
    delegation.clear(entry, task)
    ids = {id: None for id, _is_own in items}
    clear(entry, task, ids)
    if not task.flags & t.HAS_PARENTS:
        task.flags |= t.HAS_PARENTS
        txn.put(Table.KEYS, keys.parents(task.id), NO_TIMES)
    txn.put(Table.KEYS, keys.skip_cause(task.id), b"")
    to_suspended(entry, task, until_ms)
    task.ready_index, task.ready_ordinal = entry.next_position()
    place = keys.POSITION.pack(task.ready_index, task.ready_ordinal)
    txn.put(Table.KEYS, keys.awaited(task.id), cbor.dumps([task.fence, place, *body]))
    is_over = until_ms is not None and until_ms <= entry.time_ms
    for id in ids:
        state, _reason = read_state(txn, id)
        if state is None:
            is_over = True
            continue
        mark_parent(entry, id)
        if txn.get(Table.KEYS, keys.dependent(id, task.id)) is None:
            txn.put(Table.KEYS, keys.dependent(id, task.id), b"")
        if state in FINAL_STATES:
            is_over = True
        else:
            txn.put(Table.KEYS, keys.child(id, ENDED, place, task.id, ON_DONE), b"")
    emit(entry, EventKind.WAITING, task, len(ids))
    if is_over:
        resume(entry, task)
    else:
        task.state_value = 1
        save(entry, task)


def is_repeat(entry: ApplyContext, task: Task, fence: int, body: list[Any]) -> bool:
    """This fence has said so before."""
    last = suspension_record.read(entry.txn, task.id)
    return last is not None and last == Suspension(fence, last.position, *body)


def clear(entry: ApplyContext, task: Task, again: Collection[bytes] = ()) -> None:
    """The rows of its last wait. again: what it waits for now."""
    txn = entry.txn
    last = suspension_record.read(txn, task.id) if task.flags & t.HAS_PARENTS else None
    if last is None:
        return
    txn.delete(Table.KEYS, keys.awaited(task.id))
    parents = {parent for parent, _on in read_edges(txn, task.id)}
    for id in last.ids:
        txn.delete(Table.KEYS, keys.child(id, ENDED, last.position, task.id, ON_DONE))
        row = keys.dependent(id, task.id)
        if id not in again and id not in parents and txn.get(Table.KEYS, row) != keys.KEPT_FOR:
            txn.delete(Table.KEYS, row)
