"""Decides whether a submission or signal is recorded as coming from the durable task that it names."""

from __future__ import annotations

from tq.broker.authz.queue_filter import is_task_visible
from tq.broker.core.requester import Requester
from tq.broker.replica.replica import Replica
from tq.statemachine.log_formats import CHILD_RETENTION_FORMAT


def can_retain_for(replica: Replica, requester: Requester, parent: bytes) -> bool:
    """Return whether the caller may see the parent, and the command would not end the downgrade window."""
    return replica.machine.format >= CHILD_RETENTION_FORMAT and is_task_visible(replica.txn, requester, parent)
