"""The reference model for waits that could never end."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tq.model.enums import FINAL_STATES, State

if TYPE_CHECKING:
    from tests.simulation.statemachine.model import Model, Task


def would_deadlock(model: Model, task: Task, ids: list[bytes]) -> bool:
    """Return whether one of the items cannot finish before the task has finished."""
    seen: set[bytes] = set()
    new = set(ids)
    while new := {id for id in new - seen if (item := model.edges.item(id)) and item.state not in FINAL_STATES}:
        seen |= new
        new = {blocker for id in new for blocker in _blockers(model, id)}
    return task.spec.id in seen


def _blockers(model: Model, id: bytes) -> set[bytes]:
    """Return the items that must finish before this task or group can."""
    if id in model.groups.groups:
        return {member.id for member in model.groups.groups[id].rows}
    task = model.tasks[id]
    blockers = task.wake_ids | {parent for parent, _ in task.unresolved_edges} if task.state is State.WAITING else set()
    holder = model.key_limits.order_key_holder(task)
    return blockers if holder is None else blockers | {holder.spec.id}
