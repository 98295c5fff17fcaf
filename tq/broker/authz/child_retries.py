"""Decides whether a worker without the ``operate`` permission may retry a task on behalf of the task's parent.

The worker writes the parent's step history and its waits, so those prove nothing. The proof is the child's ID, which is
a hash of the parent's ID (``tq/model/child_ids.py``).
"""

from __future__ import annotations

from typing import Final

from tq.auth.permissions import Permission
from tq.broker.authz.authorization import permission_denied
from tq.broker.authz.queue_filter import is_task_visible
from tq.broker.core.requester import Requester
from tq.broker.leader.leases import LeaseTable
from tq.model.child_ids import derive_child_id
from tq.model.enums import State
from tq.protocol import messages as m
from tq.statemachine.tasks import task as t
from tq.statemachine.workflows import group, inputs
from tq.statemachine.workflows.dependency_edges import unmet_parents
from tq.statemachine.workflows.group_record import Group
from tq.store.tables import Table
from tq.store.txn import ReadTxn

CHECKED_MAX: Final = 10_000
"""How many members and delegates of a child the leader checks. A larger child needs an operator's retry."""


def check_child_retry(txn: ReadTxn, leases: LeaseTable, requester: Requester, message: m.RetryTasks) -> None:
    """Raise PermissionDenied unless the request retries only a child of a task whose lease the caller holds."""
    assert message.parent is not None, "the authorizer requires `operate` for any other retry"
    principal, (parent_id, fence, seed, index) = requester.principal, message.parent
    parent, child_id = _read(txn, parent_id), derive_child_id(parent_id, seed, index)
    if (
        parent is None
        or leases.holder_key(parent_id, fence) != principal.key
        or message.ids != [child_id]
        or _reaches_other_work(txn, requester, child_id, parent.created_ms)
    ):
        raise permission_denied(principal, "retrying a task other than a running task's own child", Permission.OPERATE)


def _reaches_other_work(txn: ReadTxn, requester: Requester, child_id: bytes, parent_created_ms: int) -> bool:
    """Return whether the retry could cascade to a task that is hidden from the caller, or is older than the parent.

    A retry cascades to a group's members, and to a task's delegates with their dependencies. Those can be existing
    tasks that the worker has chosen.
    """
    if not is_task_visible(txn, requester, child_id):
        return False  # The handler reports the child as missing.
    found, seen = [(child_id, False)], set()
    for id, is_delegate in found:  # The list grows while it is traversed.
        if (id, is_delegate) in seen or (item := _read(txn, id)) is None or item.state is State.COMPLETED:
            continue
        seen.add((id, is_delegate))
        if item.created_ms < parent_created_ms or not is_task_visible(txn, requester, id):
            return True
        if isinstance(item, Group):
            found += [(member.id, False) for member in group.read_members(txn, id, b"", CHECKED_MAX + 1)]
        elif item.flags & t.HAS_PARENTS:
            if (delegated := inputs.read_delegate(txn, id)) is not None:
                found.append((delegated[0], True))
            if is_delegate:
                found += [(dependency, True) for dependency in unmet_parents(txn, item) or ()]
        if len(found) - 1 > CHECKED_MAX:
            return True
    return False


def _read(txn: ReadTxn, id: bytes) -> t.Task | Group | None:
    raw = txn.get(Table.TASKS, id)
    return group.read(txn, id) if raw is None else t.unpack(id, raw)
