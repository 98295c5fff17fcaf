"""The SETTLE command, which completes or fails a promise. A promise is a task that no worker runs.

A promise is ``waiting`` with reason UNANSWERED from its submission onward. It behaves like any other waiting task: it
can expire or be cancelled, other tasks can depend on it, and durable tasks can wait for it (``suspend.py``).

- The first outcome wins. Repeating it succeeds, and a different outcome is rejected.
- An outcome can arrive before the promise was submitted. It then creates the promise, which is retained for
  EARLY_PROMISE_KEEP_MS. A later submission with the same ID finds the finished promise. A promise is therefore
  identified only by its ID, type and queue, and its other options may differ (see ``retention.content_hash``).
"""

from typing import Any, Final

from tq import limits
from tq.errors import Conflict, InvalidRequest, InvalidState, TqError, from_wire
from tq.model import cbor
from tq.model.enums import Outcome, Reason, SettleOutcome, State, SubmitOutcome
from tq.model.positions import SUBMIT_ITEM_ERROR, SUBMIT_ITEM_ID, SUBMIT_ITEM_OUTCOME
from tq.model.task_spec import parse
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts import history
from tq.statemachine.attempts.history import truncate_error
from tq.statemachine.commands import Settle, Submit
from tq.statemachine.tasks import tombstones
from tq.statemachine.tasks.cancel import task_not_found
from tq.statemachine.tasks.submit import submit
from tq.statemachine.tasks.task import Event, Task
from tq.statemachine.tasks.transitions import load, must_load, read_spec, retain_for, to_completed, to_final
from tq.store.tables import Table

_NO_SESSION: Final = bytes(limits.ID_BYTES)


def settle(ctx: ApplyContext, command: Settle) -> list[int] | TqError:
    """Complete or fail a promise. Return ``[SettleOutcome, state]`` or an error."""
    existing = _find_promise(ctx, command.promise)
    if isinstance(existing, TqError):
        return existing
    task = existing or _create_promise(ctx, command.promise)
    if isinstance(task, TqError):
        return task
    outcome, body = command.answer
    # Only an open promise has the reason `UNANSWERED`. Any other task has finished or is not a promise. The request
    # then succeeds only if it repeats the outcome that a promise already has.
    if task.reason != Reason.UNANSWERED:
        return _check_repeat(ctx, task, outcome, body) or [int(SettleOutcome.ALREADY), int(task.state)]
    # No worker runs a promise, so the task's `worker` field records who supplied the outcome. A completed promise keeps
    # that name, together with a placeholder for the worker session. A failed promise keeps the name in its attempt
    # history instead.
    task.worker = command.by
    if outcome == Outcome.COMPLETE:
        task.session = _NO_SESSION
        to_completed(ctx, task, Event.ANSWER, body)
    else:
        history.record(ctx, task, history.FAILED, outcome, truncate_error(body))
        task.worker = ""
        to_final(ctx, task, Event.ANSWER, State.DEAD, Reason.PERMANENT)
    if existing is None:
        retain_for(ctx, task, limits.EARLY_PROMISE_KEEP_MS)
    return [int(SettleOutcome.APPLIED), int(task.state)]


def _find_promise(ctx: ApplyContext, promise: bytes) -> Task | TqError | None:
    """Look up the promise to complete.

    ``promise`` is the promise's ID or its encoded task spec. A client sends the spec if the promise may not have been
    submitted yet. The result is then None if the promise never existed, and the caller creates it from the spec.

    Returns an error for an unknown ID, an invalid spec, a purged promise, or an ID that belongs to a different type or
    queue.
    """
    if len(promise) == limits.ID_BYTES:
        return load(ctx, promise) or task_not_found(ctx.txn, promise)
    try:
        spec = parse(promise, ctx.format)
    except TqError as error:
        return error
    if not spec.promise:
        return InvalidRequest.of("promise", spec.type, "only a promise can be completed. Create it with `promise=True`")
    task = load(ctx, spec.id)
    if task is None:
        # A purged task leaves a tombstone. Such a promise must not be created again.
        return task_not_found(ctx.txn, spec.id) if tombstones.find(ctx.txn, spec.id) is not None else None
    stored_spec = read_spec(ctx, spec.id)
    if (stored_spec.type, stored_spec.queue) != (spec.type, spec.queue):
        return Conflict(
            f"cannot complete promise {spec.id.hex()}: its ID belongs to a task with a different type or queue"
        )
    return task


def _create_promise(ctx: ApplyContext, spec: bytes) -> Task | TqError:
    """Create a promise whose result has arrived before the promise itself was submitted."""
    item: Any = submit(ctx, Submit([spec]))[0]
    if item[SUBMIT_ITEM_OUTCOME] == SubmitOutcome.CREATED:
        return must_load(ctx, item[SUBMIT_ITEM_ID])
    return (
        from_wire(item[SUBMIT_ITEM_ERROR])
        if item[SUBMIT_ITEM_ERROR]
        else Conflict(
            f"cannot create the promise: task {item[SUBMIT_ITEM_ID].hex()} already has its unique key or "
            "idempotency key"
        )
    )


def _check_repeat(ctx: ApplyContext, task: Task, outcome: int, body: Any) -> TqError | None:
    """Return None if the task is a promise that already has exactly this outcome, and an error otherwise."""
    id = task.id.hex()
    if not read_spec(ctx, task.id).promise:
        return InvalidState(
            f"cannot complete task {id}: it is not a promise. If it is waiting for one, `tq explain {id}` shows the "
            "promise's ID"
        )
    if task.state is State.COMPLETED:
        result = ctx.txn.get(Table.RESULTS, task.id)
        # If the stored result has expired, it cannot be compared, and the request counts as a repeat.
        is_same = outcome == Outcome.COMPLETE and result in (None, cbor.dumps(body))
    elif task.state is State.DEAD and task.reason == Reason.PERMANENT:
        # A retried promise can have failed more than once, so compare only the last error.
        errors = [
            row[history.ROW_ERROR]
            for row in history.read_rows(ctx.txn, task)
            if row[history.ROW_KIND] == history.FAILED
        ]
        is_same = outcome == Outcome.FAIL and errors[-1:] == [truncate_error(body)]
    else:
        return InvalidState(f"cannot complete promise {id}: it is already {task.state.name.lower()}")
    return None if is_same else Conflict(f"promise {id} was already completed with a different result or error")
