"""SETTLE: somebody answers a promise, a task that no worker runs.

A promise waits from its submit on, reason UNANSWERED, and whatever holds for waiting tasks holds for it: it can expire
or be cancelled, others may depend on it, and functions wait for it (``awaiting.py``).

- The first answer counts. The same again is fine, another one is refused.
- An answer may come before anybody has asked. Then it makes the promise, and is kept for long: who asks later submits a
  task with the same id, and finds one that has completed. So a promise is known by its id, its type and its queue; the
  rest of what they say may differ (``retention.content_hash``).
"""

from __future__ import annotations

from typing import Any, Final

from tq import limits
from tq.errors import Conflict, InvalidRequest, InvalidState, TqError, from_wire
from tq.model import cbor
from tq.model.enums import Outcome, Reason, SettleOutcome, State, SubmitOutcome
from tq.model.task_spec import parse
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts import history
from tq.statemachine.attempts.error_text import truncate_error
from tq.statemachine.commands import Settle, Submit
from tq.statemachine.tasks.cancel import task_not_found
from tq.statemachine.tasks.submit import submit
from tq.statemachine.tasks.task import Event, Task
from tq.statemachine.tasks.transitions import load, must_load, read_spec, retain_for, to_completed, to_final
from tq.store.tables import Table

_NO_SESSION: Final = bytes(limits.ID_BYTES)


def settle(entry: ApplyContext, command: Settle) -> list[int] | TqError:
    known = _find_promise(entry, command.promise)
    if isinstance(known, TqError):
        return known
    task = known or _create_promise(entry, command.promise)
    if isinstance(task, TqError):
        return task
    outcome, body = command.answer
    if task.reason != Reason.UNANSWERED:
        return _check_repeat(entry, task, outcome, body) or [int(SettleOutcome.ALREADY), int(task.state)]
    task.worker = command.by
    if outcome == Outcome.COMPLETE:
        task.session = _NO_SESSION
        to_completed(entry, task, Event.ANSWER, body)
    else:
        history.record(entry, task, history.FAILED, outcome, truncate_error(body))
        task.worker = ""
        to_final(entry, task, Event.ANSWER, State.DEAD, Reason.PERMANENT)
    if known is None:
        retain_for(entry, task, limits.EARLY_PROMISE_KEEP_MS)
    return [int(SettleOutcome.APPLIED), int(task.state)]


def _find_promise(entry: ApplyContext, promise: bytes) -> Task | TqError | None:
    """None: it may be made."""
    if len(promise) == limits.ID_BYTES:
        return load(entry, promise) or task_not_found(entry.txn, promise)
    try:
        spec = parse(promise, entry.format)
    except TqError as error:
        return error
    if not spec.promise:
        return InvalidRequest.of("promise", spec.type, "the task must have the `promise` option")
    task = load(entry, spec.id)
    if task is None:
        return task_not_found(entry.txn, spec.id) if entry.txn.get(Table.TOMBSTONES, spec.id) is not None else None
    known = read_spec(entry, spec.id)
    if (known.type, known.queue) != (spec.type, spec.queue):
        return Conflict(
            f"cannot complete promise {spec.id.hex()}: its ID belongs to a task with a different type or queue"
        )
    return task


def _create_promise(entry: ApplyContext, spec: bytes) -> Task | TqError:
    item: Any = submit(entry, Submit([spec]))[0]
    if item[0] == SubmitOutcome.CREATED:
        return must_load(entry, item[2])
    return (
        from_wire(item[3])
        if item[3]
        else Conflict(f"cannot create the promise: task {item[2].hex()} already has its unique key or idempotency key")
    )


def _check_repeat(entry: ApplyContext, task: Task, outcome: int, body: Any) -> TqError | None:
    """Why an answer is refused, unless the task has this very one."""
    id = task.id.hex()
    if not read_spec(entry, task.id).promise:
        return InvalidState(
            f"cannot complete task {id}: it is not a promise. If it is waiting for one, `tq explain {id}` shows the "
            "promise's ID"
        )
    if task.state is State.COMPLETED:
        result = entry.txn.get(Table.RESULTS, task.id)
        is_same = outcome == Outcome.COMPLETE and result in (None, cbor.dumps(body))
    elif task.state is State.DEAD and task.reason == Reason.PERMANENT:
        said = [row[7] for row in history.read_rows(entry.txn, task) if row[0] == history.FAILED]  # it may be retried
        is_same = outcome == Outcome.FAIL and said[-1:] == [truncate_error(body)]
    else:
        return InvalidState(f"cannot complete promise {id}: it is already {task.state.name.lower()}")
    return None if is_same else Conflict(f"promise {id} was already completed with a different result or error")
