"""Decides whether a submission is recorded as a part of the workflow that it names."""

from typing import Any

from tq.broker.authz.queue_filter import is_task_visible
from tq.broker.core.requester import Requester
from tq.broker.replica.replica import Replica
from tq.model.workflow_parts import WorkflowBatch
from tq.protocol import messages as m


def find_recorded_batch(replica: Replica, requester: Requester, message: m.SubmitTask) -> list[Any] | None:
    """Return the ``WorkflowBatch`` to record, or None."""
    is_atomic = message.atomic or message.groups
    if message.workflow is None or not is_atomic:
        return None
    owner = WorkflowBatch(*message.workflow).owner
    # The app's API key can differ from the worker's. An unrecorded workflow is still cancelled through its last step.
    return message.workflow if owner is None or is_task_visible(replica.txn, requester, owner[0]) else None
