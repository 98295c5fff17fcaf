"""Finds the tasks that a retry starts before their scheduled time, in order to warn its caller."""

from __future__ import annotations

import enum

from tq.model.enums import FINAL_STATES
from tq.model.task_spec import Spec, parse
from tq.statemachine.tasks import start_times
from tq.statemachine.tasks.task import HAS_CHILDREN, HAS_PARENTS, Task, read_task
from tq.statemachine.views.nested_tasks import iter_tasks
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn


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
