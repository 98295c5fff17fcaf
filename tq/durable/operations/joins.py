"""Lets a wait for a prepared call join the child that the previous wait for the same object has left running.

That previous wait has timed out, or has lost a race of ``first``. After any other wait, the call is submitted again, so
that a polling loop gets a new result each time.

A joining wait has the key and the record of a submission, with the ID of the existing child. A replay therefore follows
the history: it needs no rule for old histories, and workers of earlier releases can continue a new one.
"""

from tq.client.ids import to_bytes
from tq.durable.context import DurableContext
from tq.durable.operations.interfaces import AnyWorkflow, HandleInterface, WorkflowInterface
from tq.durable.operations.operation import DurableOperation, id_with_same_time


def leave(context: DurableContext, workflow: AnyWorkflow, handle: HandleInterface) -> None:
    """Note that a wait for ``workflow`` has ended without the outcome of its child."""
    # The entry keeps the object alive, so that no other prepared call can get its `id`.
    context.ensure_step_log().waits.left_children[id(workflow)] = workflow, handle


def take[H: HandleInterface](context: DurableContext, workflow: WorkflowInterface[H]) -> H | None:
    """Return the child that the previous wait for ``workflow`` has left, or None. Only one wait can take it."""
    left = context.ensure_step_log().waits.left_children.pop(id(workflow), None)
    return None if left is None else left[1]


def is_new(operation: DurableOperation, *, is_step: bool) -> bool:
    """Return whether no earlier run has started the operation, so that it is still free to join a child."""
    operation.match(is_step=is_step)
    return operation.entry is None


def has_joined(operation: DurableOperation, child: HandleInterface) -> bool:
    """Return whether an earlier run has recorded ``child`` for the operation."""
    return operation.entry is not None and list(operation.entry.first_record.ids) == [to_bytes("id", child.id)]


def is_new_child(context: DurableContext, workflow: AnyWorkflow, handle: HandleInterface) -> bool:
    """Return whether the submission created a new child of the running task, instead of finding an existing task.

    Unless the user chose an ID, tq gives a new child an ID with the same timestamp as its parent's ID. A handle with
    another timestamp therefore refers to an existing task.
    """
    child_id = to_bytes("id", handle.id)
    # `id_with_same_time` gives the ID the parent's timestamp, so it changes nothing if the timestamps are equal.
    return not workflow.has_own_id and id_with_same_time(context.id_bytes, child_id) == child_id
