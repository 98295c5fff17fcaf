"""RETRY and PURGE by id, of tasks and groups, and the memory of operations: the
same operation id again answers the same.

The answer is kept for the memory window, with the kind of command it belongs to; the id in a command of another kind
is a Conflict. So the texts in it are part of the state, and stay as they are (``version.py``).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from tq.errors import Backpressure, Conflict, InvalidState, TqError, to_wire
from tq.model import cbor
from tq.model.enums import FINAL_STATES, EventKind, Reason, State
from tq.statemachine import stored_text
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import Op, Purge, Retry, RetryAlone, Timer
from tq.statemachine.durable import undo
from tq.statemachine.tasks import debounce
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.cancel import task_not_found
from tq.statemachine.tasks.retention import purge_task
from tq.statemachine.tasks.task import Event, Task
from tq.statemachine.tasks.transitions import RETRIED, emit, enqueue, load, notify_children, read_spec
from tq.statemachine.workflows import delegation, dependencies, dependency_edges, group, inputs
from tq.store import keys
from tq.store.tables import Table

RETRYABLE: Final = (State.CANCELLED, State.EXPIRED, State.SKIPPED, State.DEAD)


def retry(entry: ApplyContext, command: Retry) -> object:
    return _run_once(
        entry, command.operation, Op.RETRY, lambda: [_retry_one(entry, id, command.delay_ms) for id in command.ids]
    )  # fmt: skip


def retry_alone(entry: ApplyContext, command: RetryAlone) -> object:
    return _run_once(
        entry,
        command.operation,
        Op.RETRY_ALONE,
        lambda: [_retry_one(entry, id, command.delay_ms, is_alone=True) for id in command.ids],
    )


def purge(entry: ApplyContext, command: Purge) -> object:
    return _run_once(entry, command.operation, Op.PURGE, lambda: [_purge_one(entry, id) for id in command.ids])


def retry_task(entry: ApplyContext, task: Task, delay_ms: int, *, is_alone: bool = False) -> None:
    """An ended task that did not complete begins anew; its history and its last fence stay. Unless alone, it takes
    along what was skipped because of it."""
    emit(entry, EventKind.RETRIED, task)
    if task.reason == Reason.REPLACED:
        debounce.leave_chain(entry.txn, task.id)
    task.attempt = task.crashes = task.snoozes = 0
    task.reason = Reason.NONE
    if not delegation.retry_delegates(entry, task, delay_ms, retry_task):
        delegation.clear(entry, task)
        if not dependencies.retry(entry, task, delay_ms):
            spec = read_spec(entry, task.id)
            expires_in_ms = (
                spec.expires_in_ms if task.effective_options is None else task.effective_options.expires_in_ms or None
            )
            due = entry.time_ms + delay_ms
            enqueue(entry, task, expires_in_ms, spec.deadline_ms, Event.RETRY, due, is_promise=spec.promise)
    if not is_alone:
        if task.flags & t.HAS_CHILDREN:
            notify_children(entry, task, RETRIED)
    elif task.member is not None:
        group.mark_retried_alone(entry, task.member)


# ---- operations ---------------------------------------------------------------------------------------


def save_response(entry: ApplyContext, operation: bytes, op: Op, answer: object) -> None:
    entry.txn.put(Table.OPERATIONS, operation, cbor.dumps([int(op), answer]))
    until_ms = entry.time_ms + entry.settings.tombstone_keep_ms
    entry.txn.put(Table.TIMERS, keys.timer(Timer.OPERATION, until_ms, operation), b"")


def find_response(entry: ApplyContext, operation: bytes, op: Op) -> object | None:
    """The answer that was given, a Conflict if another kind of command has this id, None if it is new."""
    raw = entry.txn.get(Table.OPERATIONS, operation)
    if raw is not None:
        kind, answer = cbor.loads(raw)
        return answer if kind == op else _operation_conflict(operation)
    if op is not Op.JOB_START and entry.txn.get(Table.JOBS, operation) is not None:
        return _operation_conflict(operation)
    return None


def _operation_conflict(operation: bytes) -> TqError:
    return Conflict(f"operation ID {operation.hex()} was already used for a different kind of request. Use a new ID")


def _run_once(entry: ApplyContext, operation: bytes, op: Op, do: Callable[[], list[Any]]) -> object:
    items: Any = find_response(entry, operation, op)
    if isinstance(items, TqError):
        return items
    if items is None:
        items = do()
        save_response(entry, operation, op, items)
    return [[state, error and [error[0], stored_text.reword(error[1]), *error[2:]]] for state, error in items]


# ---- one task -----------------------------------------------------------------------------------------


def _read_limit_item(task: Task) -> list[Any]:
    error = Backpressure(stored_text.READ_LIMIT_REACHED, retry_after=0)
    return [int(task.state), to_wire(error)]


def _retry_one(entry: ApplyContext, id: bytes, delay_ms: int, *, is_alone: bool = False) -> list[Any]:
    task = load(entry, id)
    if task is None:
        found = group.load(entry, id)
        if found is None:
            return [None, to_wire(task_not_found(entry.txn, id))]
        refused = group.retry(entry, found, delay_ms, is_alone=is_alone)
        return [int(found.state), to_wire(refused)] if refused else [int(State.RUNNING), None]
    if task.state not in RETRYABLE:
        return [int(task.state), to_wire(InvalidState(stored_text.NOT_RETRYABLE.format(state=task.state.name.lower())))]
    blocked = dependency_edges.validate_retry(entry.txn, task)
    if blocked is not None:
        return [int(task.state), to_wire(blocked)]
    if entry.is_read_budget_spent:
        return _read_limit_item(task)
    retry_task(entry, task, delay_ms, is_alone=is_alone)
    return [int(task.state), None]


def _purge_one(entry: ApplyContext, id: bytes) -> list[Any]:
    task = load(entry, id)
    if task is None:
        found = group.load(entry, id)
        if found is None:
            return [None, to_wire(task_not_found(entry.txn, id))]
        refused = inputs.purge_error(inputs.find_direct_blocker(entry.txn, id, found.state)) or group.purge(
            entry, found
        )
        return [int(found.state), to_wire(refused) if refused else None]
    if task.state not in FINAL_STATES:
        return [
            int(task.state),
            to_wire(InvalidState(stored_text.NOT_PURGEABLE.format(state=task.state.name.lower()))),
        ]
    needed = undo.validate_purge(entry.txn, task) or inputs.purge_error(inputs.find_purge_blocker(entry.txn, task))
    if needed is not None:
        return [int(task.state), to_wire(needed)]
    if entry.is_read_budget_spent:
        return _read_limit_item(task)
    purge_task(entry, task, is_explicit=True)
    return [int(task.state), None]
