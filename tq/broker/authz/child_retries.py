"""Decides whether a worker without the ``operate`` permission may retry a task on behalf of the task's parent.

The worker chooses a task's waits and delegates and a group's members, so those prove nothing. The only proof is an ID
that is a hash of the parent's ID (``tq/model/child_ids.py``).
"""

from typing import Final

from tq.auth.permissions import Permission
from tq.broker.authz.authorization import permission_denied
from tq.broker.authz.queue_filter import is_task_visible, unknown_task_error
from tq.broker.core.requester import Requester
from tq.broker.leader.leases import LeaseTable
from tq.errors import InvalidState
from tq.model.child_ids import derive_child_id
from tq.model.enums import State
from tq.protocol import messages as m
from tq.statemachine import stored_text
from tq.statemachine.durable import cancelled_children
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.retry_purge import RETRYABLE
from tq.statemachine.workflows import group, inputs
from tq.statemachine.workflows.group_record import Group
from tq.store.txn import ReadTxn

CHECKED_MAX: Final = 10_000
"""How many members of a child the leader checks. A larger child needs an operator's retry."""


def check_child_retry(txn: ReadTxn, leases: LeaseTable, requester: Requester, message: m.RetryTasks) -> None:
    """Raise a ``TqError`` unless the request retries only a failed child of a task whose lease the caller holds."""
    if message.parent is None:
        raise AssertionError("the authorizer requires `operate` for any other retry")
    principal, (parent_id, fence, seed, index) = requester.principal, message.parent
    child_id = derive_child_id(parent_id, seed, index)
    denied = permission_denied(principal, "retrying a task other than a running task's own child", Permission.OPERATE)
    if leases.holder_key(parent_id, fence) != principal.key or message.ids != [child_id]:
        raise denied
    # A missing or unfinished child could gain members or a delegate before the state machine applies the retry.
    child = _read(txn, child_id)
    if child is None or not is_task_visible(txn, requester, child_id):
        raise unknown_task_error(child_id)
    if child.state not in RETRYABLE:
        raise stored_text.NOT_RETRYABLE(state=child.state.name.lower()).to_error(InvalidState)
    unproven = _find_retried_ids(txn, child_id)
    if unproven is not None:
        for earlier in range(index, -1, -1)[: CHECKED_MAX + 1]:  # In a submission, the members precede their group.
            unproven.discard(derive_child_id(parent_id, seed, earlier))
            if not unproven:
                return
    raise denied


def _find_retried_ids(txn: ReadTxn, child_id: bytes) -> set[bytes] | None:
    """Return the IDs of a child and its failed members, or None if there are too many or the retry would go further."""
    found, retried = [child_id], set()
    for id in found:  # The list grows while it is traversed.
        if (item := _read(txn, id)) is None or item.state is State.COMPLETED:
            continue
        retried.add(id)
        if isinstance(item, Group):
            found += [member.id for member in group.read_members(txn, id, b"", CHECKED_MAX + 1)]
        elif inputs.read_delegate(txn, id) is not None or cancelled_children.has_any(txn, id):
            return None
        if len(found) - 1 > CHECKED_MAX:
            return None
    return retried


def _read(txn: ReadTxn, id: bytes) -> t.Task | Group | None:
    return t.read_task(txn, id) or group.read(txn, id)
