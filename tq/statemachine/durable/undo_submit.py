"""The undos of a task (``undo.py``) are submitted, a slice at a time.

One for which there is no room holds up the others, as they have an order. Any other refusal would be the same for ever:
it is written down for people, and the next one follows.
"""

from __future__ import annotations

from tq import limits
from tq.model.enums import SubmitOutcome
from tq.model.task_spec import Spec, encode, parse
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.durable import step_log, undo
from tq.statemachine.tasks.submit import has_name_capacity, submit_undo
from tq.statemachine.tasks.transitions import load
from tq.statemachine.workflows import group
from tq.statemachine.workflows.dependency_edges import read_state
from tq.store import keys
from tq.store.tables import Table


def submit_slice(entry: ApplyContext, id: bytes, room: int) -> int:
    """Submit up to ``room`` of them. Returns how many it looked at, one at least."""
    task = load(entry, id)
    if task is None:
        return 1
    entry.format = entry.state_format  # whoever said them has used that; all commands of this entry are done
    known, done = step_log.read_header(entry.txn, task), 0
    before = _find_previous_undo(entry, id, known.undos_pending_below)
    is_held_up = False
    for number, raw in step_log.iter_undos_reversed(entry.txn, id, known.undos_pending_below):
        if done == room or entry.is_read_budget_spent:
            break
        done += 1
        entry.read_bytes += len(raw)
        wanted = step_log.build_undo(raw, id, before, lambda other: read_state(entry.txn, other)[0] is not None)
        item = submit_undo(entry, wanted)
        outcome, _state, there, error = item  # it waits, so it is never a plain 0
        if outcome in (SubmitOutcome.CREATED, SubmitOutcome.DUPLICATE):
            before = there
            if outcome == SubmitOutcome.DUPLICATE:  # by its key another task, which has its place from now on
                entry.txn.put(Table.HISTORY, keys.undo(id, number), encode(parse(raw)._replace(id=there)))
        else:
            spec = parse(raw)
            is_held_up = _lacks_capacity(entry, outcome, spec)
            if is_held_up:
                break
            step_log.reject_undo(entry.txn, id, number, [spec.id, spec.type, error[1]])
        known = known._replace(undos_pending_below=number)
    else:
        known = known._replace(undos_pending_below=0)
    if is_held_up:
        undo.retry_later(entry, task, known)
    else:
        step_log.write_header(entry.txn, id, known)
        if known.undos_pending_below:
            group.queue_work(entry, [group.UNDO, id, b"", 0, 0])
    return max(1, done)


def _lacks_capacity(entry: ApplyContext, outcome: int, spec: Spec) -> bool:
    """There may be some later, also for names."""
    if outcome == SubmitOutcome.INVALID:
        return not has_name_capacity(entry, [(spec.type, spec.queue, spec.priority)])
    return outcome == SubmitOutcome.QUEUE_FULL


def _find_previous_undo(entry: ApplyContext, id: bytes, left: int) -> bytes | None:
    """The id of the one that was submitted last, if it is there."""
    row = entry.txn.first(Table.HISTORY, keys.undo(id, left), keys.undo(id, limits.STEP_LOG_ROWS_MAX))
    found = None if row is None else parse(row[1]).id
    return found if found is not None and load(entry, found) is not None else None
