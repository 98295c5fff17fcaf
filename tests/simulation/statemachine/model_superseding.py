"""Submissions that cancel their key's holders. Only a request with one task is modelled."""

from typing import Any

from tq import limits
from tq.errors import Conflict
from tq.model.enums import STEP_HEADER, SubmitOutcome
from tq.model.task_spec import Spec
lazy from tests.simulation.statemachine.model import Model, Task


def validate(model: Model, spec: Spec) -> list[Any] | None:
    """Return the rejection of a task whose key is reserved for a time, or held in another queue or by another type."""
    assert spec.unique is not None
    timed = model.key_limits.timed_unique_holder(spec.unique[0])
    if reservation := model.tasks.get(timed) or model.tombstones.get(timed):
        return [SubmitOutcome.CONFLICT, reservation.state, timed, Conflict("")]
    for id in sorted(model.holders(spec.unique[0])):
        holder = model.tasks[id]
        if (holder.spec.type, holder.spec.queue) != (spec.type, spec.queue):
            return [SubmitOutcome.CONFLICT, holder.state, id, Conflict("")]
    return None


def cancel_holders(model: Model, spec: Spec) -> None:
    assert spec.unique is not None
    for id in sorted(model.holders(spec.unique[0])):
        if not is_compensation(model.tasks[id]):
            model.withdraw(id, limits.CANCEL_GRACE_MS_DEFAULT)


def is_compensation(task: Task) -> bool:
    return STEP_HEADER in dict(task.spec.headers)
