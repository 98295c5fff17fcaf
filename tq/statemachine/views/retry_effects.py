"""Searches the tasks that a retry or cancellation reaches, in order to warn its caller.

A retry can start a task before its scheduled time, or make it due after its time limits have ended.
"""

import enum
from collections.abc import Iterator
from typing import Final

from tq.model.enums import FINAL_STATES, State
from tq.model.task_spec import Spec, parse
from tq.statemachine.tasks import start_times, stopping_holders
from tq.statemachine.tasks.task import HAS_CHILDREN, HAS_PARENTS, Task, read_task
from tq.statemachine.workflows import group, records
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

NESTED_MAX: Final = 1_000


def find_stopping_predecessor(txn: ReadTxn, id: bytes) -> bytes | None:
    """Return a stopping task whose successor was cancelled with the task, group or workflow ``id``."""
    for task in iter_tasks(txn, [id]) if stopping_holders.find(txn) else ():
        is_candidate = task.state is State.CANCELLED and task.unique_hash
        found = stopping_holders.find(txn, task.unique_hash) if is_candidate else None
        predecessor = None if found is None else read_task(txn, found)
        if predecessor is not None and predecessor.started_ms <= task.ended_ms:
            return found
    return None


def count_never_due(txn: ReadTxn, ids: list[bytes], due_ms: int) -> int:
    """Count the tasks whose time limits end before they can start, after ``ids`` were retried for ``due_ms``."""
    return sum(is_never_due(task, due_ms) for task in iter_tasks(txn, ids))


def is_never_due(task: Task, due_ms: int) -> bool:
    if task.state is State.WAITING:
        return 0 < task.deadline_ms <= due_ms
    return task.state is State.SCHEDULED and task.ends_before_due


def iter_tasks(txn: ReadTxn, ids: list[bytes]) -> Iterator[Task]:
    """Yield tasks, the members of groups, and the parts of the workflows that they end or have returned."""
    found, visited = list(ids), set[bytes]()

    def capacity() -> int:
        return len(ids) + NESTED_MAX - len(found)

    for id in found:  # The list grows while it is traversed.
        if id in visited or (item := records.read_item(txn, id)) is None:
            continue
        visited.add(id)
        if isinstance(item, Task):
            yield item
        elif capacity():
            found += [row.id for row in group.read_members(txn, id, b"", capacity())]
        creator = records.find_creator(txn, item)
        for workflow in (creator if creator and creator.last_step == id else None, records.read_reported(txn, id)):
            if workflow is not None and capacity():
                found += [part.id for part in records.read_parts_from(txn, workflow.id, 0, capacity())]


# ---- Early starts ----


class Selection(enum.Enum):
    """What the IDs of a retry refer to."""

    IDS = enum.auto()  # Tasks or groups that the caller has chosen.
    STEP = enum.auto()  # One step, which a workflow's handle retries.
    WORKFLOW = enum.auto()


def has_early_start(txn: ReadTxn, ids: list[bytes], now_ms: int, delay_ms: int, selection: Selection) -> bool:
    """Return whether a retry that has not been applied yet will start a task early, unless it is for just that task."""
    only_task = read_task(txn, ids[0]) if len(ids) == 1 else None
    if only_task is not None and selection is Selection.IDS:
        return False
    selected = set() if selection is Selection.WORKFLOW else set(ids)
    for task in iter_tasks(txn, ids):
        is_lone_call = only_task is not None and task.id == ids[0] and not task.flags & (HAS_PARENTS | HAS_CHILDREN)
        if not is_lone_call and is_due_later(txn, task, now_ms + delay_ms):
            is_kept = task.id not in selected
            if not is_kept or start_times.remaining_ms(txn, task, _read_spec(txn, task), now_ms) <= 0:
                return True
    return False


def is_due_later(txn: ReadTxn, task: Task, time_ms: int) -> bool:
    """Return whether a finished task never started, and its submitter had scheduled it for later than ``time_ms``."""
    if task.fence or task.due_ms <= time_ms or task.state not in FINAL_STATES:
        return False
    spec = _read_spec(txn, task)  # tq postpones tasks too, for example for a rate limit.
    return bool(spec.delay_ms or spec.not_before_ms or txn.get(Table.KEYS, keys.updated_start(task.id)))


def _read_spec(txn: ReadTxn, task: Task) -> Spec:
    return parse(txn.get(Table.SPECS, task.id) or b"")
