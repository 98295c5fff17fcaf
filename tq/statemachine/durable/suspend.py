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
from tq.model.enums import ENDS, EventKind
from tq.model.task_spec import ON_DONE
from tq.statemachine import stored_text
from tq.statemachine.apply_context import Entry
from tq.statemachine.durable import suspension_record
from tq.statemachine.durable.suspension_record import Awaited
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Task
from tq.statemachine.tasks.transitions import ENDED, emit, save, to_sleep
from tq.statemachine.workflows import deadlocks, delegation
from tq.statemachine.workflows.dependencies import NO_TIMES, go_on, mark
from tq.statemachine.workflows.dependency_edges import edges_of, fate
from tq.store import keys
from tq.store.tables import Table

_MAY_BE_AWAITED: Final = t.HAS_CHILDREN | t.IN_GROUP | t.LIMITED
NO_PROGRESS: Final = ["NoProgress", stored_text.NO_PROGRESS, ""]


def refusal(entry: Entry, task: Task, items: list[Any]) -> list[str] | None:
    """Why a task cannot wait for these: the error that it fails with."""
    ids = [id for id, _is_own in items]
    if not task.flags & _MAY_BE_AWAITED and task.id not in ids:
        return None  # nobody can wait for it
    circle = deadlocks.Waiting(entry.txn, task.id).circle(*ids) if ids else None
    return None if circle is None else ["InvalidState", stored_text.WAIT_DEADLOCK.format(deadlock=circle), ""]


def wait(entry: Entry, task: Task, body: list[Any]) -> None:
    """A running task waits. body: as of the outcome."""
    items, until_ms, is_further, *_more = body
    txn = entry.txn
    if is_further:
        task.attempt -= 1
    delegation.forget(entry, task)
    ids = {id: None for id, _is_own in items}
    forget(entry, task, ids)
    if not task.flags & t.HAS_PARENTS:
        task.flags |= t.HAS_PARENTS
        txn.put(Table.KEYS, keys.parents(task.id), NO_TIMES)
    txn.put(Table.KEYS, keys.skip_cause(task.id), b"")
    to_sleep(entry, task, until_ms)
    task.ready_index, task.ready_ordinal = entry.next_place()
    place = keys.PLACE.pack(task.ready_index, task.ready_ordinal)
    txn.put(Table.KEYS, keys.awaited(task.id), cbor.dumps([task.fence, place, *body]))
    is_over = until_ms is not None and until_ms <= entry.time_ms
    for id in ids:
        state, _reason = fate(txn, id)
        if state is None:
            is_over = True
            continue
        mark(entry, id)
        if txn.get(Table.KEYS, keys.behind(id, task.id)) is None:
            txn.put(Table.KEYS, keys.behind(id, task.id), b"")
        if state in ENDS:
            is_over = True
        else:
            txn.put(Table.KEYS, keys.child(id, ENDED, place, task.id, ON_DONE), b"")
    emit(entry, EventKind.WAITING, task, len(ids))
    if is_over:
        go_on(entry, task)
    else:
        task.grace = 1
        save(entry, task)


def is_known(entry: Entry, task: Task, fence: int, body: list[Any]) -> bool:
    """This fence has said so before."""
    last = suspension_record.last(entry.txn, task.id)
    return last is not None and last == Awaited(fence, last.place, *body)


def forget(entry: Entry, task: Task, again: Collection[bytes] = ()) -> None:
    """The rows of its last wait. again: what it waits for now."""
    txn = entry.txn
    last = suspension_record.last(txn, task.id) if task.flags & t.HAS_PARENTS else None
    if last is None:
        return
    txn.delete(Table.KEYS, keys.awaited(task.id))
    parents = {parent for parent, _on in edges_of(txn, task.id)}
    for id in last.ids:
        txn.delete(Table.KEYS, keys.child(id, ENDED, last.place, task.id, ON_DONE))
        row = keys.behind(id, task.id)
        if id not in again and id not in parents and txn.get(Table.KEYS, row) != keys.KEPT_FOR:
            txn.delete(Table.KEYS, row)
