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
    """Return whether an outbox row that the brokers rejected with a ``Conflict`` needs no delivery.

    ``data`` holds the row's tasks and groups. The row is obsolete if all of its groups exist, and each of its tasks was
    either cancelled with Celery's ``revoke`` or delivered by an earlier row. The latter happens when a replayed durable
    task writes its rows again, with other trace headers or a shorter delay.

    Raises:
        TqError: the brokers did not respond within ``timeout`` seconds.
    """
    encoded_specs, groups = unpack(data)
    try:
        do_all_groups_exist = None not in client.states([group_id for group_id, *_ in groups], timeout=timeout)
        return do_all_groups_exist and all(
            _is_revoked_or_delivered(client, parse(raw), timeout) for raw in encoded_specs
        )
    except (NotFound, PermissionDenied):
        return False


def _is_revoked_or_delivered(client: Client, spec: Spec, timeout: float) -> bool:
    """Return whether the task with this ID is a revocation placeholder, or has the same type, queue and payload."""
    task = client.get(spec.id, parts=_PAYLOAD, timeout=timeout)
    return task.type == REVOKED_TYPE or (task.type, task.queue, task.payload) == (spec.type, spec.queue, spec.payload)
