"""RUN_AGAIN: an ended task runs once more, as a new one, which takes over some of what the old one remembered.

Theory. The new task gets copies of these rows, with their log times. So from then on it is a task as any: it can be
purged, retried and run again itself, and the old one may leave. Steps have ids that are made of their task, so what it
does anew is new to others, too.

- What it takes over is its own: it undoes that if it does not complete, and the old one does not any more. So a step is
  undone once, whoever fails. What was undone, or is another task's, cannot be taken over (``undo.py``).
- It begins when the undos of the old one have ended: they may touch what it makes anew.
- Times begin anew, and keys by which the old one was known are left to that.

Rejected: to read the rows of the old one where they stand (a chain of tasks that keep each other). With its payload
they are as large as what one task may remember; who comes after that in an entry is told to come again.
"""

from __future__ import annotations

from typing import Any, Final
from uuid import UUID

from tq.errors import Backpressure, Conflict, InvalidRequest, InvalidState, TqError, from_wire
from tq.model.enums import FINAL_STATES, RUN_AGAIN_HEADER, State, SubmitOutcome
from tq.model.task_spec import ON_DONE, Spec, encode
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import Op, RunAgain, Submit
from tq.statemachine.durable import step_log, undo
from tq.statemachine.tasks import retry_purge
from tq.statemachine.tasks.cancel import task_not_found
from tq.statemachine.tasks.submit import submit
from tq.statemachine.tasks.task import Event, Task
from tq.statemachine.tasks.transitions import load, must_load, read_spec, save, to_pending
from tq.statemachine.workflows import inputs
from tq.statemachine.workflows.dependency_edges import read_state

_HOLD_BACK_MS: Final = 1
"""It is not in line until its memory is there: that says in which."""


def run_again(entry: ApplyContext, command: RunAgain) -> object:
    known = retry_purge.find_response(entry, command.id, Op.RUN_AGAIN)
    if known is not None:
        return known
    task = load(entry, command.task)
    if task is None:
        return task_not_found(entry.txn, command.task)
    if entry.is_read_budget_spent:
        return Backpressure("the broker is busy copying data for other requests. Try again", retry_after=0)
    spec = read_spec(entry, task.id)
    refused = _validate(entry, task, spec, command.rows)
    if refused is not None:
        return refused
    heir = _submit_successor(entry, _successor_spec(entry, task, spec, command.id))
    if isinstance(heir, TqError):
        return heir
    if command.rows:
        step_log.copy_records(entry, task, heir, command.rows)
        undo.transfer(entry, task, heir)
        save(entry, heir)
    if heir.state is State.SCHEDULED:
        to_pending(entry, heir, Event.DUE)
    retry_purge.save_response(entry, heir.id, Op.RUN_AGAIN, int(heir.state))
    return int(heir.state)


def _validate(entry: ApplyContext, task: Task, spec: Spec, rows: list[int]) -> TqError | None:
    name = f"task {task.id.hex()}"
    if spec.promise:
        return InvalidState(f"cannot run {name} again: it is a promise, so it has no function to run")
    if task.state not in FINAL_STATES:
        return InvalidState(
            f"cannot run {name} again: it is still {task.state.name.lower()}. Wait for it to finish, or cancel it"
        )
    if rows != sorted(set(rows)) or (rows and rows[-1] >= step_log.count_records(entry.txn, task)):
        return InvalidRequest.of(
            "rows", rows[-1], f"must be positions in the step history of {name}, in ascending order"
        )
    return undo.validate_reuse(entry.txn, task, rows)


def _successor_spec(entry: ApplyContext, task: Task, spec: Spec, id: bytes) -> Spec:
    taken = inputs.read_inputs(entry.txn, task.id)
    last = undo.find_final_undo(entry.txn, task)
    after = {parent for parent, _to in taken} | ({last} if last is not None else set())
    headers = dict(spec.headers) | {RUN_AGAIN_HEADER: str(UUID(bytes=task.id))}
    return spec._replace(
        id=id,
        delay_ms=0 if any(read_state(entry.txn, one)[0] not in FINAL_STATES for one in after) else _HOLD_BACK_MS,
        not_before_ms=None,
        unique=None if spec.unique_ms is not None else spec.unique,
        unique_ms=None,
        idempotency_key=None,
        debounce=None,
        kept_for=None,
        headers=tuple(sorted(headers.items())),
        depends_on=tuple([(parent, ON_DONE) for parent in sorted(after)]),
        inputs=taken,
    )


def _submit_successor(entry: ApplyContext, spec: Spec) -> Task | TqError:
    own, entry.format = entry.format, entry.state_format  # whoever said its options has used that
    item: Any = submit(entry, Submit([encode(spec)]))[0]
    entry.format = own
    if item[0] == SubmitOutcome.CREATED:
        return must_load(entry, item[2])
    return (
        from_wire(item[3]) if item[3] else Conflict("cannot run the task again while another task holds its unique key")
    )
