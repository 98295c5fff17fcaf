"""Submissions that cancel their key's holders. Only a request with one task is modelled."""

from typing import Any

from tq import limits
from tq.auth.permissions import QueueScope
from tq.errors import Conflict
from tq.model.enums import STEP_HEADER, SubmitOutcome
from tq.model.task_spec import Spec
lazy from tests.simulation.statemachine.model import Model, Task


def validate(model: Model, spec: Spec) -> list[Any] | None:
    """Return the rejection of a task whose key is reserved for a time, or held by another type or in a hidden queue."""
    assert spec.unique is not None
    timed = model.key_limits.timed_unique_holder(spec.unique[0])
    if reservation := model.tasks.get(timed) or model.tombstones.get(timed):
        return [SubmitOutcome.CONFLICT, reservation.state, timed, Conflict("")]
    for id in sorted(model.holders(spec.unique[0])):
        holder = model.tasks[id]
        if holder.spec.type != spec.type or _is_hidden(model, spec.queue, holder.spec.queue):
            return [SubmitOutcome.CONFLICT, holder.state, id, Conflict("")]
    return None


def cancel_holders(model: Model, spec: Spec) -> None:
    assert spec.unique is not None
    for task in model.tasks.values():
        if task.is_failed_holder and task.spec.unique[0] == spec.unique[0]:
            task.is_failed_holder = False
            is_visible = task.spec.queue == spec.queue or not _is_hidden(model, spec.queue, task.spec.queue)
            task.is_withdrawn |= task.spec.type == spec.type and is_visible and not is_compensation(model, task)
    for id in sorted(model.holders(spec.unique[0])):
        if not is_compensation(model, model.tasks[id]):
            model.withdraw(id, limits.CANCEL_GRACE_MS_DEFAULT)


def is_compensation(model: Model, task: Task) -> bool:
    """Return whether a task is a compensation or its descendant."""
    ids = [task.id]
    for id in ids:
        ids += [each.id for each in model.tasks.values() if id in each.references and each.id not in ids]
    return any(STEP_HEADER in dict(model.tasks[id].spec.headers) for id in ids)


def _is_hidden(model: Model, queue: str, holder_queue: str) -> bool:
    keys = [key for key in model.keys.keys.values() if key["ended_ms"] is None and set(key["permissions"]) != {"read"}]
    return any(queue in (scope := QueueScope(tuple(key["queues"]))) and holder_queue not in scope for key in keys)
