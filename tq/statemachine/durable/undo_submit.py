"""The undos of a task (``undo.py``) are submitted, a slice at a time.

One for which there is no room holds up the others, as they have an order. Any other refusal would be the same for ever:
it is written down for people, and the next one follows.
"""

from __future__ import annotations

from tq import limits
from tq.model.enums import SubmitOutcome
from tq.model.task_spec import Spec, encode, parse
from tq.statemachine.apply_context import Entry
from tq.statemachine.durable import step_log, undo
from tq.statemachine.tasks.submit import has_room, submit_undo
from tq.statemachine.tasks.transitions import load
from tq.statemachine.workflows import group
from tq.statemachine.workflows.dependency_edges import fate
from tq.store import keys
from tq.store.tables import Table


def go_on(entry: Entry, id: bytes, room: int) -> int:
    """Submit up to ``room`` of them. Returns how many it looked at, one at least."""
    task = load(entry, id)
    if task is None:
        return 1
    entry.format = entry.state_format  # whoever said them has used that; all commands of this entry are done
    known, done = step_log.head(entry.txn, task), 0
    before = _last(entry, id, known.left)
    is_held_up = False
    for number, raw in step_log.undos_back(entry.txn, id, known.left):
        if done == room or entry.has_read_enough:
            break
        done += 1
        entry.read_bytes += len(raw)
        wanted = step_log.as_undo(raw, id, before, lambda other: fate(entry.txn, other)[0] is not None)
        item = submit_undo(entry, wanted)
        outcome, _state, there, error = item  # it waits, so it is never a plain 0
        if outcome in (SubmitOutcome.CREATED, SubmitOutcome.DUPLICATE):
            before = there
            if outcome == SubmitOutcome.DUPLICATE:  # by its key another task, which has its place from now on
                entry.txn.put(Table.HISTORY, keys.undo(id, number), encode(parse(raw)._replace(id=there)))
        else:
            spec = parse(raw)
            is_held_up = _has_no_room(entry, outcome, spec)
            if is_held_up:
                break
            step_log.refuse_undo(entry.txn, id, number, [spec.id, spec.type, error[1]])
        known = known._replace(left=number)
    else:
        known = known._replace(left=0)
    if is_held_up:
        undo.again(entry, task, known)
    else:
        step_log.put_head(entry.txn, id, known)
        if known.left:
            group.put_work(entry, [group.UNDO, id, b"", 0, 0])
    return max(1, done)


def _has_no_room(entry: Entry, outcome: int, spec: Spec) -> bool:
    """There may be some later, also for names."""
    if outcome == SubmitOutcome.INVALID:
        return not has_room(entry, [(spec.type, spec.queue, spec.priority)])
    return outcome == SubmitOutcome.QUEUE_FULL


def _last(entry: Entry, id: bytes, left: int) -> bytes | None:
    """The id of the one that was submitted last, if it is there."""
    row = entry.txn.first(Table.HISTORY, keys.undo(id, left), keys.undo(id, limits.MEMORY_ROWS_MAX))
    found = None if row is None else parse(row[1]).id
    return found if found is not None and load(entry, found) is not None else None
