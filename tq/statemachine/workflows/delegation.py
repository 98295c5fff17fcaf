"""A handler may leave its task to others: the task ends when they have, with their result.

Theory. The worker has submitted the others, and says which of them is the last. The task waits for that one as for any
it depends on, and then runs once more: the worker gets the result as that of a parent, and reports it without calling
the handler. So whatever holds for waiting tasks and for results of parents holds here, and the machine knows nothing of
results.

A retry by hand goes on with the others: what of them did not complete is retried, and the task waits for it again. So
what has completed does not run twice. Only if they cannot go on, because some were purged, the handler is called again.
(In states of older formats it always is.)
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from tq.model.enums import FINAL_STATES, EventKind, Outcome, State
from tq.model.task_spec import ON_DONE
from tq.statemachine import stored_text
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts import history
from tq.statemachine.commands import WORKFLOW_RULES_FORMAT
from tq.statemachine.durable import undo
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Event, Task
from tq.statemachine.tasks.transitions import (
    ENDED,
    emit,
    load,
    pause_retention,
    read_spec,
    release_input,
    save,
    start_time_limits,
    to_waiting,
)
from tq.statemachine.workflows import deadlocks, group, inputs
from tq.statemachine.workflows.dependencies import NO_TIMES, mark_parent, resume, set_skip_cause
from tq.statemachine.workflows.dependency_edges import unmet_parents
from tq.store import keys
from tq.store.tables import Table


def validate(entry: ApplyContext, task: Task, id: bytes) -> tuple[str, str] | None:
    """Why a task cannot follow another one, or a group: kind and message of the error that it fails with."""
    if load(entry, id) is None and group.load(entry, id) is None:
        return missing_target_error(id)
    if id == task.id:
        return "InvalidState", stored_text.DELEGATED_TO_ITSELF
    circle = deadlocks.DeadlockDetector(entry.txn, task.id).find_deadlock(id)
    if circle is not None:
        return "InvalidState", stored_text.DELEGATION_DEADLOCK.format(id=id.hex(), deadlock=circle)
    return None


def missing_target_error(id: bytes) -> tuple[str, str]:
    return "NotFound", stored_text.DELEGATE_MISSING.format(id=id.hex())


def delegate(entry: ApplyContext, task: Task, id: bytes, to: str) -> None:
    """A running task waits for another one, or for a group."""
    history.record(entry, task, history.FOLLOWED, Outcome.FOLLOW, None)
    task.attempt -= 1  # it goes on when it runs again
    clear(entry, task)
    txn = entry.txn
    if not task.flags & t.HAS_PARENTS:
        task.flags |= t.HAS_PARENTS
        txn.put(Table.KEYS, keys.parents(task.id), NO_TIMES)
    txn.put(Table.KEYS, keys.skip_cause(task.id), b"")
    mark_parent(entry, id)
    other = load(entry, id)
    if other is not None and other.state in FINAL_STATES and not inputs.has_consumer(txn, other):
        pause_retention(entry, other)
    inputs.save_delegate(txn, task.id, id, to)
    to_waiting(entry, task, Event.FOLLOW)
    _wait_for(entry, task, id)


def _wait_for(entry: ApplyContext, task: Task, id: bytes, *, is_retried: bool = False) -> None:
    """is_retried: if it has ended, it will not have at the end of this entry, unless it had completed."""
    txn = entry.txn
    task.ready_index, task.ready_ordinal = entry.next_position()
    other = load(entry, id)
    state = group.state_of(txn, id) if other is None else other.state
    if state is State.COMPLETED or (state in FINAL_STATES and not is_retried):
        resume(entry, task)
        return
    place = keys.POSITION.pack(task.ready_index, task.ready_ordinal)
    txn.put(Table.KEYS, keys.child(id, ENDED, place, task.id, ON_DONE), b"")
    task.state_value = 1
    save(entry, task)
    emit(entry, EventKind.WAITING, task, 1)


RetryFunction = Callable[[ApplyContext, Task, int], None]
"""``bulk.retry_task``."""
RETRY_SCAN_MAX: Final = 1_000
"""That are looked at."""


def retry_delegates(entry: ApplyContext, task: Task, delay_ms: int, retry: RetryFunction) -> bool:
    """An ended task is retried: those that it was left to go on. False: it was left to nobody, or they cannot."""
    followed = inputs.read_delegate(entry.txn, task.id) if task.flags & t.HAS_PARENTS else None
    if followed is None or entry.state_format < WORKFLOW_RULES_FORMAT:
        return False
    parts = _find_incomplete(entry, followed[0])
    if parts is None:
        return False
    for id in parts:
        _retry_delegate(entry, id, delay_ms, retry)
    to_waiting(entry, task, Event.RETRY)
    start_time_limits(entry, task, None, read_spec(entry, task.id).deadline_ms)
    _wait_for(entry, task, followed[0], is_retried=True)
    return True


def _find_incomplete(entry: ApplyContext, id: bytes) -> list[bytes] | None:
    """A task or group, if it has not completed, and all because of which it could not, the first ones first. None:
    something is gone, or undone."""
    found: dict[bytes, None] = {}
    left = [id]
    while left:
        here = left.pop()
        if here in found:
            continue
        found[here] = None
        task = load(entry, here)
        parents = [] if task is None else unmet_parents(entry.txn, task)
        if parents is None or len(found) > RETRY_SCAN_MAX or (task is None and group.load(entry, here) is None):
            return None
        if task is not None and undo.validate_retry(entry.txn, task):
            return None
        left += parents
    return list(reversed(found))


def _retry_delegate(entry: ApplyContext, id: bytes, delay_ms: int, retry: RetryFunction) -> None:
    task = load(entry, id)
    if task is None:
        found = group.load(entry, id)
        if found is not None:
            group.retry(entry, found, delay_ms)  # refused if there is nothing to retry
    elif task.state in FINAL_STATES and task.state is not State.COMPLETED:
        parents = unmet_parents(entry.txn, task)
        if parents and task.state is State.SKIPPED:
            set_skip_cause(entry, task, parents[0])  # a group, which goes on at the end of the entry
        else:
            retry(entry, task, delay_ms)


def clear(entry: ApplyContext, task: Task) -> None:
    """Whom it has followed before."""
    followed = inputs.read_delegate(entry.txn, task.id) if task.flags & t.HAS_PARENTS else None
    if followed is None:
        return
    id, _to = followed
    entry.txn.delete(Table.KEYS, keys.followed(task.id))
    if id not in [parent for parent, _ in inputs.read_inputs(entry.txn, task.id)]:
        release_input(entry, id, task.id)
