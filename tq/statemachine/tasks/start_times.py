"""The start time that a task keeps when it is retried with its workflow, group or parent."""

from typing import Final

from tq.model.task_spec import Spec
from tq.statemachine.tasks.task import HAS_PARENTS, Task
from tq.statemachine.workflows import dependency_edges, records
from tq.statemachine.workflows.group_record import Group
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn

_LEVELS_MAX: Final = 100
_DEPENDENTS_MAX: Final = 100


def save_update(txn: Txn, task: Task, due_ms: int) -> None:
    """Replace a task's start time. The spec cannot hold it, because ``not_before`` excludes debouncing."""
    txn.put(Table.KEYS, keys.updated_start(task.id), keys.pack_u64(due_ms))


def read_update(txn: ReadTxn, task: Task) -> int:
    """Return the time that has replaced a task's start time, or 0."""
    updated = txn.get(Table.KEYS, keys.updated_start(task.id))
    return 0 if updated is None else keys.unpack_u64(updated)


def remaining_ms(txn: ReadTxn, task: Task, spec: Spec, now_ms: int) -> int:
    """Return how long a task must still wait. The result is negative if its time has passed.

    Only the work of a durable task keeps a ``delay``. Programs rely on a retry to skip the delay of other workflows.
    """
    if (updated := txn.get(Table.KEYS, keys.updated_start(task.id))) is not None:
        return keys.unpack_u64(updated) - now_ms
    if spec.not_before_ms is not None:
        return spec.not_before_ms - now_ms
    if task.fence or not spec.delay_ms or not _belongs_to_durable_task(txn, task):
        return 0
    if not task.flags & HAS_PARENTS:
        return task.created_ms + spec.delay_ms - now_ms
    # The delay counts from the moment at which the dependencies are met.
    return spec.delay_ms if dependency_edges.has_open_dependencies(txn, task) else task.due_ms - now_ms


def _belongs_to_durable_task(txn: ReadTxn, task: Task) -> bool:
    """Return whether a step history refers to the task, or to a group, workflow or returning task around it."""
    item: Task | Group | None = task
    for _ in range(_LEVELS_MAX):
        if item is None:
            break
        workflow = records.find_creator(txn, item) if item.member is None else None
        if _is_referenced(txn, item.id) or (
            workflow and workflow.last_step and _is_referenced(txn, workflow.last_step)
        ):
            return True
        outer_id = item.member.group if item.member is not None else workflow.owner if workflow is not None else None
        item = records.read_item(txn, outer_id) if outer_id else None
    return False


def _is_referenced(txn: ReadTxn, id: bytes) -> bool:
    prefix = keys.dependent(id)
    rows = txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), _DEPENDENTS_MAX)
    return any(value in (keys.KEPT_FOR, keys.REFERENCED) for _key, value in rows)
