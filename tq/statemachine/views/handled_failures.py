"""Decides whether a task's failure needs no operator, because the application has provided for it.

Only the children that a parent with ``wait_for_cleanup`` has awaited are indexed. A child that was merely submitted
must not count as handled, so the children of other parents never do.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from tq.model.enums import State
from tq.model.input_markers import DELEGATED_MARKER, GROUP_MARKERS
from tq.model.task_spec import ON_DONE
from tq.statemachine.durable import awaited_children, suspension_record
from tq.statemachine.tasks import task as t
from tq.statemachine.workflows import group, inputs, records
from tq.statemachine.workflows.edge_rows import read_edges
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

RECEIVERS_MAX: Final = 8  # The tasks that are examined for each group.


class HandledFailures:
    """Classifies the failures of one search. Many tasks can share a group, so the results for groups are kept."""

    def __init__(self) -> None:
        self._is_tolerant: dict[bytes, bool] = {}

    def is_handled(self, txn: ReadTxn, task: t.Task) -> bool:
        """Return whether a group tolerates the task's failure, or the task is dead and its parent has continued."""
        groups = list(_iter_groups(txn, task))
        if any(self._tolerates(txn, id) for id in groups):
            return True
        if task.state is not State.DEAD:
            return False
        items = [task.id, *groups]
        parents = filter(None, (awaited_children.find_parent(txn, id) for id in items))
        return awaited_children.is_marked_as_handled(txn, task) or any(_has_passed(txn, id, items) for id in parents)

    def _tolerates(self, txn: ReadTxn, group_id: bytes) -> bool:
        if group_id not in self._is_tolerant:
            self._is_tolerant[group_id] = any(
                _accepts_failures(txn, id, group_id) for id in _list_receivers(txn, group_id)
            )
        return self._is_tolerant[group_id]


def _iter_groups(txn: ReadTxn, task: t.Task) -> Iterator[bytes]:
    """Yield the IDs of the groups around a task, innermost first."""
    member = task.member
    while member is not None:
        yield member.group
        outer = group.read(txn, member.group)
        member = None if outer is None else outer.member


def _list_receivers(txn: ReadTxn, group_id: bytes) -> list[bytes]:
    prefix = keys.dependent(group_id)
    rows = txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), RECEIVERS_MAX)
    record = group.read(txn, group_id)
    workflow = None if record is None else records.find_creator(txn, record)
    owners = [workflow.owner] if workflow is not None and workflow.owner else []
    return [*[key[keys.DEPENDENT_ID] for key, _ in rows], *inputs.list_consumers(txn, group_id, RECEIVERS_MAX), *owners]


def _accepts_failures(txn: ReadTxn, id: bytes, group_id: bytes) -> bool:
    """Return whether a task has returned the group or receives its results, and does so even if members fail."""
    if inputs.read_delegate(txn, id) in [(group_id, DELEGATED_MARKER + marker) for marker in GROUP_MARKERS]:
        return True
    return (group_id, ON_DONE) in read_edges(txn, id) and group_id in dict(inputs.read_inputs(txn, id))


def _has_passed(txn: ReadTxn, parent_id: bytes, items: list[bytes]) -> bool:
    """Return whether a parent has completed, or is healthy and no longer waits for any of these tasks and groups."""
    parent = t.read_task(txn, parent_id)
    if parent is None:
        return False
    if parent.state is State.COMPLETED:
        return True
    if parent.state not in (State.PENDING, State.RUNNING) and not suspension_record.is_suspended(parent):
        return False
    suspension = suspension_record.read(txn, parent_id)
    return suspension is None or set(items).isdisjoint(suspension.ids)
