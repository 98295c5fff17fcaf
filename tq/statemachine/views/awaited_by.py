"""Finds the durable tasks that submitted or awaited a task, group or promise, from the rows that retain it."""

from __future__ import annotations

from typing import Final

from tq.model.views import TaskView
from tq.statemachine.durable import suspension_record
from tq.statemachine.stored_text import VisibilityCheck
from tq.statemachine.tasks import task as t
from tq.statemachine.workflows import group
from tq.statemachine.workflows.group_record import Group
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

LISTED_MAX: Final = 20
SCANNED_MAX: Final = 200
"""The rows examined for an item and for each group around it. An item's ordinary dependents have such rows too."""


def add_awaited_by(txn: ReadTxn, item: t.Task | Group, view: TaskView, is_visible: VisibilityCheck) -> int:
    """Add ``awaited_by`` to an item's view, unless it would be empty, and return the number of rows examined.

    The item's own tasks precede its groups'.
    """
    if isinstance(item, t.Task) and not item.flags & (t.HAS_CHILDREN | t.IN_GROUP):
        return 0
    row_count = 0
    found: dict[bytes, None] = {}
    current: t.Task | Group | None = item
    while current is not None:
        prefix = keys.dependent(current.id)
        for key, mark in txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), SCANNED_MAX):
            row_count += 1
            id = key[keys.DEPENDENT_ID]
            # An empty row is an ordinary dependency, or a wait for an item that no step record refers to.
            if len(found) == LISTED_MAX or not (mark or _is_waiting_for(txn, id, current.id)):
                continue
            # The rows of a purged task are deleted some time after the task.
            if txn.get(Table.TASKS, id) is not None and (is_visible is None or is_visible(id)):
                found[id] = None
        current = None if current.member is None else group.read(txn, current.member.group)
    if found:
        view["awaited_by"] = list(found)
    return row_count


def _is_waiting_for(txn: ReadTxn, task_id: bytes, id: bytes) -> bool:
    suspension = suspension_record.read(txn, task_id)
    return suspension is not None and id in suspension.ids
