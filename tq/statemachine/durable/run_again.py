"""The RUN_AGAIN command, which reruns a finished task as a new task (its *successor*) that reuses some of its steps.

The successor gets copies of the chosen step records, with their original log times. From then on it is an ordinary
task: it can be purged, retried and run again, and the old task can be purged independently. Step IDs are derived from
the task ID, so external systems see the steps that the successor repeats as new calls.

- The successor takes over the compensations of the steps that it reuses, and the old task no longer runs them. A step
  is therefore never compensated by both tasks. Steps that were already compensated, or that another successor took
  over, cannot be reused (``undo.py``).
- The successor starts only after the old task's compensations have finished, because they could otherwise undo its new
  work.
- The successor's time limits start afresh. The idempotency key, the debounce key and a timed unique key stay with the
  old task.

Rejected alternative: reading the old task's records in place would create chains of tasks that keep each other from
being purged. A large step log is copied in slices instead (``step_copy.py``). Once a log entry has used up its read
budget, later RUN_AGAIN commands in that entry get a retryable error.
"""

from typing import Any, Final
from uuid import UUID

from tq import limits
from tq.errors import Backpressure, Conflict, InvalidRequest, InvalidState, TqError, from_wire
from tq.model.enums import FINAL_STATES, RUN_AGAIN_HEADER, RUN_HEADER, State, SubmitOutcome
from tq.model.positions import SUBMIT_ITEM_ERROR, SUBMIT_ITEM_ID, SUBMIT_ITEM_OUTCOME
from tq.model.task_spec import ON_DONE, Spec
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts.default_policy import encode_in_format
from tq.statemachine.commands import Op, RunAgain
from tq.statemachine.durable import cleanup_record, step_copy, step_log, undo
from tq.statemachine.tasks import retry_purge, stopping_holders
from tq.statemachine.tasks.cancel import task_not_found
from tq.statemachine.tasks.retention import original_content_hash
from tq.statemachine.tasks.submit import submit_unchanged
from tq.statemachine.tasks.task import Event, Task
from tq.statemachine.tasks.transitions import load, must_load, read_spec, save, to_pending
from tq.statemachine.workflows import inputs
from tq.statemachine.workflows.dependency_edges import read_state

_HOLD_BACK_MS: Final = 1
"""A minimal delay that keeps the successor out of READY until its steps are copied, because they decide its lane."""


def run_again(ctx: ApplyContext, command: RunAgain) -> object:
    """Submit the successor with the step records in ``command.rows``. Return its state or an error."""
    saved_response = retry_purge.find_response(ctx, command.id, Op.RUN_AGAIN)
    if saved_response is not None:
        return saved_response
    task = load(ctx, command.task)
    if task is None:
        return task_not_found(ctx.txn, command.task)
    # One log entry may read only a limited amount of data, and its earlier commands have used that up.
    if ctx.read_bytes >= limits.ENTRY_READ_BYTES_MAX:
        return Backpressure("the broker is busy copying data for other requests. Try again", retry_after=0)
    spec = read_spec(ctx, task.id)
    rejection = _validate(ctx, task, spec, command.rows)
    if rejection is not None:
        return rejection
    successor = _submit_successor(ctx, _successor_spec(ctx, task, spec, command.id))
    if isinstance(successor, TqError):
        return successor
    if command.rows:
        step_copy.copy_records(ctx, task, successor, command.rows)
        # The successor becomes responsible for compensating the steps that it reuses.
        undo.transfer(ctx, task, successor)
        save(ctx, successor)
    # This ends the delay of ``_HOLD_BACK_MS``.
    if successor.state is State.SCHEDULED and not stopping_holders.find_predecessor(ctx.txn, successor):
        to_pending(ctx, successor, Event.DUE)
    retry_purge.save_response(ctx, successor.id, Op.RUN_AGAIN, int(successor.state))
    return int(successor.state)


def _validate(ctx: ApplyContext, task: Task, spec: Spec, record_numbers: list[int]) -> TqError | None:
    """Return why the task cannot be run again with these step records, or None."""
    name = f"task {task.id.hex()}"
    if spec.promise:
        return InvalidState(f"cannot run {name} again: it is a promise, so it has no function to run")
    if task.state not in FINAL_STATES:
        return InvalidState(
            f"cannot run {name} again: it is still {task.state.name.lower()}. Wait for it to finish, or cancel it"
        )
    if record_numbers != sorted(set(record_numbers)) or (
        record_numbers and record_numbers[-1] >= step_log.count_records(ctx.txn, task)
    ):
        return InvalidRequest.of(
            "rows", record_numbers[-1], f"must be positions in the step history of {name}, in ascending order"
        )
    cleanup = cleanup_record.read(ctx.txn, task.id)
    ending_number = 0 if cleanup is None or cleanup.unwinding is None else cleanup.unwinding.ending_number
    if record_numbers and 0 < ending_number <= record_numbers[-1]:
        return InvalidRequest.of("rows", record_numbers[-1], f"must precede the cleanup of {name}")
    return undo.validate_reuse(ctx.txn, task, record_numbers)


def _successor_spec(ctx: ApplyContext, task: Task, spec: Spec, id: bytes) -> Spec:
    """Build the successor's spec, without the options that belong only to the original submission.

    The successor receives the same inputs as the old task, and also waits for that task's last compensation.
    """
    task_inputs = inputs.read_inputs(ctx.txn, task.id)
    final_undo = undo.find_final_undo(ctx.txn, task)
    parents = {parent for parent, _parameter in task_inputs} | ({final_undo} if final_undo is not None else set())
    headers = dict(spec.headers) | {RUN_AGAIN_HEADER: str(UUID(bytes=task.id))}
    if original_content_hash(ctx.txn, task.id) is not None:  # The task has continued as new, but its successor has not.
        del headers[RUN_HEADER]
    return spec._replace(
        id=id,
        delay_ms=0 if any(read_state(ctx.txn, parent)[0] not in FINAL_STATES for parent in parents) else _HOLD_BACK_MS,
        not_before_ms=None,
        unique=None if spec.unique_ms is not None else spec.unique,
        unique_ms=None,
        idempotency_key=None,
        debounce=None,
        kept_for=None,
        headers=tuple(sorted(headers.items())),
        # `ON_DONE` waits for each of them to finish, whatever its outcome.
        depends_on=tuple([(parent, ON_DONE) for parent in sorted(parents)]),
        inputs=task_inputs,
    )


def _submit_successor(ctx: ApplyContext, spec: Spec) -> Task | TqError:
    with ctx.use_state_format():
        item: Any = submit_unchanged(ctx, encode_in_format(spec, ctx.state_format))
    if item[SUBMIT_ITEM_OUTCOME] == SubmitOutcome.CREATED:
        return must_load(ctx, item[SUBMIT_ITEM_ID])
    return (
        from_wire(item[SUBMIT_ITEM_ERROR])
        if item[SUBMIT_ITEM_ERROR]
        else Conflict("cannot run the task again while another task holds its unique key")
    )
