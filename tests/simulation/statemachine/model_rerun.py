"""The reference model for rerunning tasks as new tasks."""

from typing import Any
from uuid import UUID

import cbor2

from tq.errors import Conflict, InvalidRequest, InvalidState
from tq.model.enums import FINAL_STATES, State, SubmitOutcome
from tq.model.task_spec import ON_DONE, encode
from tq.statemachine import commands as c
lazy from tests.simulation.statemachine.model import Model

FILLER = [0, cbor2.dumps([6, b"", "", 0, []])]


def run_again(model: Model, command: c.RunAgain) -> Any:
    saved = model._saved_response(command.id, "again")
    if saved is not None:
        return saved
    old = model.tasks.get(command.task)
    if old is None:
        return model._not_found(command.task)
    if old.spec.promise or old.state not in FINAL_STATES:
        return InvalidState("")
    if command.rows != sorted(set(command.rows)) or any(row >= len(old.step_log) for row in command.rows):
        return InvalidRequest("")
    if old.cleanup and any(0 < old.cleanup.ending_number <= row for row in command.rows):
        return InvalidRequest("")
    if error := model.undos.validate_reuse(old, command.rows):
        return error
    spec, last = old.spec, model.undos.last(old)
    parents = {id for id, _to in spec.inputs} | ({last} if last is not None else set())
    is_open = any(item.state not in FINAL_STATES for id in parents if (item := model.edges.item(id)) is not None)
    is_timed = spec.unique_ms is not None
    headers = {name: value for name, value in spec.headers if name != "tq-run" or old.first_spec is None}
    spec = spec._replace(
        id=command.id,
        delay_ms=0 if is_open else 1,
        not_before_ms=None,
        unique=None if is_timed else spec.unique,
        unique_ms=None,
        idempotency_key=None,
        debounce=None,
        kept_for=None,
        headers=tuple(sorted({**headers, "tq-again": str(UUID(bytes=command.task))}.items())),
        depends_on=tuple((id, ON_DONE) for id in sorted(parents)),
    )
    item = model.submit(c.Submit([encode(spec)]), fills=False)[0]
    if item[0] != SubmitOutcome.CREATED:
        return item[3] or Conflict("")
    task = model.tasks[item[2]]
    rows = command.rows
    if old.is_durable and rows:  # Its records refer to each other by number, so fillers keep the numbers intact.
        rows = [row if row in rows else None for row in range(rows[-1] + 1)]
    task.step_log = [FILLER if row is None else old.step_log[row] for row in rows]
    task.is_durable = old.is_durable and bool(command.rows)
    for _time, row in task.step_log:
        model.references.on_step(task, row)
    model.undos.transfer(old, task, rows)
    if task.state is State.SCHEDULED and not model.waits.find_predecessor(task):
        model.to_pending(task)
    return model.run_once(command.id, "again", lambda: task.state)
