"""The reference model for waits that could never end."""

from tq.model.enums import FINAL_STATES, State
lazy from tests.simulation.statemachine.model import Model, Task


def would_deadlock(model: Model, task: Task, ids: list[bytes]) -> bool:
    """Return whether one of the items cannot finish before the task has finished."""
    seen: set[bytes] = set()
    new = set(ids)
    while new := {id for id in new - seen if (item := model.edges.item(id)) and item.state not in FINAL_STATES}:
        seen |= new
        new = {blocker for id in new for blocker in _blockers(model, id)}
    return not seen.isdisjoint(find_waiters(model, task, is_certain=True))


def find_waiters(model: Model, task: Task, *, is_certain: bool = False) -> set[bytes]:
    """Return the task and the items that wait for it. A parent's wait is certain only once its cleanup has started."""
    awaited = {
        id: _awaited(model, id)
        for id, item in (model.tasks | model.groups.groups).items()
        if item.state not in FINAL_STATES
    }
    for id in awaited.keys() & model.tasks.keys():
        if model.tasks[id].reason == "cleanup" or not is_certain:
            awaited[id] |= model.cleanups.children_of(model.tasks[id])
    waiters = {task.id}
    while new := {id for id in awaited if id not in waiters and awaited[id] & waiters}:
        waiters |= new
    return waiters


def _blockers(model: Model, id: bytes) -> set[bytes]:
    """Return the items that must finish before this task or group can."""
    holder = model.key_limits.order_key_holder(model.tasks[id]) if id in model.tasks else None
    task = model.tasks.get(id)
    cleaning = model.waits.cleaning_holders(task) if task is not None and task.successor_wait else []
    return _awaited(model, id) | set(cleaning) | (set() if holder is None else {holder.id})


def _awaited(model: Model, id: bytes) -> set[bytes]:
    if (original := model.groups.original_of(id)) != id:
        return {original}
    if id in model.groups.groups:
        return {member.id for member in model.groups.groups[id].rows}
    task = model.tasks[id]
    return task.wake_ids | {parent for parent, _ in task.unresolved_edges} if task.state is State.WAITING else set()
