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
    """Return whether an outbox row can be deleted although the brokers rejected it, because one of its IDs is taken.

    ``data`` holds the row's tasks and groups. The row is obsolete if it has nothing left to deliver: all of its groups
    already exist, and each of its tasks was cancelled with Celery's ``revoke`` or delivered by an earlier row.

    An earlier row can have the same tasks, because a replayed durable task writes its rows again. The new row may have
    other trace headers or a shorter delay, so the brokers report a ``Conflict`` and not a duplicate.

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
    """Return whether the outbox task ``spec``, whose ID is already taken on the broker, needs no delivery.

    If Celery revokes a task that is still in the outbox, a placeholder of type ``REVOKED_TYPE`` takes its ID. If the
    existing task has the same type, queue and payload, the task was already delivered.
    """
    task = client.get(spec.id, parts=_PAYLOAD, timeout=timeout)
    return task.type == REVOKED_TYPE or (task.type, task.queue, task.payload) == (spec.type, spec.queue, spec.payload)
