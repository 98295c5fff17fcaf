"""Recognizes rows whose task ID is taken for a harmless reason, so that the relay deletes them instead of reporting
them."""

from __future__ import annotations

from typing import Final

from tq.client.operations.outbox import unpack
from tq.client.sync_client import Client
from tq.errors import NotFound, PermissionDenied
from tq.model.task_spec import Spec, parse

REVOKED_TYPE: Final = "tq.revoked"
"""The type of a placeholder that occupies the ID of a task that was revoked before it reached the brokers."""
_PAYLOAD: Final = 1


def is_obsolete(client: Client, data: bytes, timeout: float) -> bool:
    """Return whether a row that the brokers rejected with a ``Conflict`` needs no delivery.

    Either its task was revoked, or an earlier row has delivered the same tasks. A durable task writes its rows again
    when it is replayed, and those may differ in their trace headers or remaining delay.

    Raises:
        TqError: the brokers did not respond within ``timeout`` seconds.
    """
    raws, groups = unpack(data)
    try:
        has_groups = None not in client.states([group[0] for group in groups], timeout=timeout)
        return has_groups and all(_is_accounted_for(client, parse(raw), timeout) for raw in raws)
    except (NotFound, PermissionDenied):
        return False


def _is_accounted_for(client: Client, spec: Spec, timeout: float) -> bool:
    """Return whether the task with this ID is a revocation placeholder, or has the same type, queue and payload."""
    task = client.get(spec.id, parts=_PAYLOAD, timeout=timeout)
    return task.type == REVOKED_TYPE or (task.type, task.queue, task.payload) == (spec.type, spec.queue, spec.payload)
