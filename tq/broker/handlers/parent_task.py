"""Decides whether a submission or signal is recorded as coming from the task or workflow that it names."""

from __future__ import annotations

from typing import Any

from tq.broker.authz.queue_filter import is_task_visible
from tq.broker.core.requester import Requester
from tq.broker.replica.replica import Replica
from tq.model.workflow_parts import WorkflowBatch
from tq.protocol import messages as m
from tq.statemachine.log_formats import CHILD_RETENTION_FORMAT, OWNERSHIP_FORMAT


def can_retain_for(replica: Replica, requester: Requester, parent: bytes) -> bool:
    """Return whether the caller may see the parent, and the command would not end the downgrade window."""
    return replica.machine.format >= CHILD_RETENTION_FORMAT and is_task_visible(replica.txn, requester, parent)


def find_recorded_batch(replica: Replica, requester: Requester, message: m.SubmitTask) -> list[Any] | None:
    """Return the ``WorkflowBatch`` to record, or None. Recording it must not end the downgrade window."""
    is_atomic = message.atomic or message.groups
    if message.workflow is None or not is_atomic or replica.machine.format < OWNERSHIP_FORMAT:
        return None
    owner = WorkflowBatch(*message.workflow).owner
    # The app's API key can differ from the worker's. An unrecorded workflow is still cancelled through its last step.
    return message.workflow if owner is None or is_task_visible(replica.txn, requester, owner[0]) else None
