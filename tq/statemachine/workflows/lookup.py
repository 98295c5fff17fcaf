"""Finds the workflow that a saved ID stands for, and rejects the IDs for which the broker would have to guess."""

from tq.errors import InvalidState
from tq.statemachine.tasks.cancel import task_not_found
from tq.statemachine.tasks.task import Task
from tq.statemachine.workflows import inputs, records
from tq.statemachine.workflows.edge_rows import read_edges
from tq.statemachine.workflows.records import Workflow
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn


def find_workflow(txn: ReadTxn, id: bytes) -> Workflow | None:
    """Return the workflow whose last step is ``id``, or None if that task is the whole workflow, or returns it.

    Raises:
        NotFound: There is no such task or group.
        InvalidState: The ID does not identify one recorded workflow.
    """
    item = records.read_item(txn, id)
    if item is None:
        raise task_not_found(txn, id)
    other = txn.get(Table.KEYS, keys.shared_last_step(id))
    if other is not None and records.read(txn, other) is not None:
        raise InvalidState(
            f"cannot identify a workflow by {id.hex()}: several workflows end in this step, because it has an ID or "
            "key that they share. Use the handle that `submit()` returned, or let a task return each workflow and save "
            "that task's ID"
        )
    if not isinstance(item, Task) and item.original:
        return find_workflow(txn, item.original)
    creator = records.find_creator(txn, item)
    is_last_step = creator is not None and creator.is_submitted and creator.last_step == id
    if creator is not None and is_last_step and (creator.part_count > 1 or not isinstance(item, Task)):
        return creator
    if isinstance(item, Task):
        if inputs.read_delegate(txn, id) is not None:
            if records.read_reported(txn, id) is not None:
                return None
            raise _unrecorded_error(id)
        is_alone = creator is None and item.member is None and not read_edges(txn, id)
        if is_alone or is_last_step or records.list_returned(txn, item):
            return None
    if creator is None:
        raise _unrecorded_error(id)
    raise InvalidState(
        f"cannot identify a workflow by {id.hex()}: it is only a part of one. Use the workflow's own ID, which is that "
        "of its last step, or the ID of the task that has returned it"
    )


def find_unfinished_submission(txn: ReadTxn, id: bytes) -> Workflow | None:
    """Return the workflow that is recorded under ``id`` if it is only partly submitted, or if no step has that ID."""
    workflow = records.read(txn, id)
    if workflow is not None and (not workflow.is_submitted or records.read_item(txn, id) is None):
        return workflow
    return None


def find_enclosing(txn: ReadTxn, id: bytes) -> Workflow:
    """Return the workflow that has created the task or group ``id``. The exceptions are those of ``find_workflow``."""
    item = records.read_item(txn, id)
    if item is None:
        raise task_not_found(txn, id)
    creator = records.find_creator(txn, item)
    if creator is None:
        raise _unrecorded_error(id)
    return creator


def _unrecorded_error(id: bytes) -> InvalidState:
    return InvalidState(
        f"cannot find the workflow of {id.hex()}, because the broker has no record of its steps. It was submitted "
        "before the upgrade to tq 0.10.0 was complete, with `depends_on` or the low-level client, or in several outbox "
        "rows. Pass the ID of every step to `tq cancel` or `tq retry`, without `--workflow`. A group's ID covers its "
        "members, but cancelling the last step does not stop the earlier ones. To find those, follow `depends_on` in "
        "`tq status ID`, or in the status of a group's member"
    )
