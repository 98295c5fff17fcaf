"""Applies Celery's ``revoke`` in the brokers, because workers forget revoked IDs when they restart.

An ID that the brokers do not know may belong to a task that is still in an outbox. A cancelled placeholder then takes
that ID. The brokers reject the row when it arrives, whichever version the relay has, so there is no moment in which the
task could start.
"""

import logging
import uuid
from collections.abc import Mapping
from typing import Any, Final

from kombu.serialization import loads
lazy from celery import current_app

from tq import limits
from tq.client.operations.outbox import use_outbox
from tq.client.sync_client import Client
from tq.contrib.automatic.celery_messages import REVOKED_TYPE
from tq.contrib.celery_transport import marks
from tq.contrib.celery_transport.messages import RUN_BITS, decode_body, derive_task_id
from tq.contrib.celery_transport.queues import DECLARED_QUEUES
from tq.contrib.celery_transport.worker_hooks import REVOKE_GRACE_S
from tq.errors import Conflict, NotFound, PermissionDenied, QueueFull

_RUN_DIGITS: Final = RUN_BITS // 4
_PLACEHOLDER_S: Final = 60.0
"""A placeholder expires after this time if the process dies before it has cancelled it."""

log = logging.getLogger("tq.contrib.under_celery.revoking")  # logging configurations use this name


def revoke_waiting(client: Client, exchange: str, message: Mapping[str, Any]) -> None:
    """If ``message`` is a revoke command, cancel the tasks that it names. Running tasks may finish."""
    # Celery sends its remote control commands through the "pidbox" exchange.
    if not exchange.endswith(".pidbox"):
        return
    kind = message["content-type"]  # This process created the message, so its serializer is trusted.
    body = decode_body(message["body"], message["properties"].get("body_encoding"))
    command = loads(body, kind, message["content-encoding"], accept=[kind])
    if command.get("method") in ("revoke", "terminate"):
        ids = list_revoked_ids(command)
        marks.REVOKED.add(client, ids)
        for id in ids:
            _revoke(client, id)


def list_revoked_ids(command: Mapping[str, Any]) -> list[str]:
    """Return the Celery IDs that a revoke or terminate command names."""
    named = command["arguments"].get("task_id")
    return [named] if isinstance(named, str) else list(named or ())


def terminate_running(client: Client, id: str, worker: str) -> None:
    """Stop the Celery task ``id`` if the tq worker with the name ``worker`` is running it."""
    first_run_id = derive_task_id(id)
    runs: list[str | uuid.UUID] = []
    if first_run_id is None:
        runs += [run.id for run in client.list_all(tag=id[: limits.TAG_CHARS_MAX], state="running")]
    else:
        runs += {str(run) for run in (first_run_id, *_list_retry_ids(client, first_run_id))}
    for run, state in zip(runs, client.states(runs), strict=True):
        if state == "running" and client.get(run, parts=0).worker == worker:
            client.cancel_many([run])


def _revoke(client: Client, id: str) -> None:
    """Cancel the tq tasks for the Celery task ``id``: its first run and its retries. Running tasks may finish."""
    first_run_id = derive_task_id(id)
    # No tq task ID can be derived from a Celery ID that is not a UUID.
    if first_run_id is None:
        return
    cancellations = client.cancel_many([first_run_id, *_list_retry_ids(client, first_run_id)], grace=REVOKE_GRACE_S)
    # A purged task is not found either, but it did reach the brokers and needs no placeholder.
    if all(
        isinstance(cancellation.error, NotFound) and not cancellation.error.detail.get("purged")
        for cancellation in cancellations
    ):
        _submit_placeholder(client, first_run_id)
        client.cancel_many([first_run_id], grace=REVOKE_GRACE_S)


def _list_retry_ids(client: Client, first_run_id: uuid.UUID) -> list[str | uuid.UUID]:
    """Return the tq task IDs of a Celery task's retries that may be unfinished.

    Each Celery retry is a separate tq task, whose ID differs from that of the first run only in its last digits. A
    search by prefix therefore finds them.
    """
    try:
        return [run.id for run in client.list_all(id_prefix=str(first_run_id)[:-_RUN_DIGITS], state="live")]
    # The API keys of workers and producers cannot list tasks, so return the IDs that the first retries would have.
    except PermissionDenied:
        return [
            run
            for number in range(1, limits.BATCH_TASKS_MAX)
            if (run := derive_task_id(str(first_run_id), number)) is not None
        ]


def _submit_placeholder(client: Client, id: uuid.UUID) -> None:
    """Submit a placeholder task that occupies the ID of a revoked task that the brokers have not received yet.

    Several queues are tried, because the API key may be restricted to some of them.
    """
    declared = [name for name, queue in list(DECLARED_QUEUES.items()) if not queue.is_transient]
    for queue in dict.fromkeys([*declared, current_app.conf.task_default_queue, REVOKED_TYPE]):
        try:
            # Submit directly to the brokers, even if the caller is inside a database transaction.
            with use_outbox(None):
                client.submit(REVOKED_TYPE, id=id, queue=queue, expires_in=_PLACEHOLDER_S)
        except Conflict:  # The task has just arrived, and the caller cancels it.
            pass
        except PermissionDenied, QueueFull:
            continue
        return
    log.warning(
        "tq: cannot record that task %s is revoked: the brokers do not know it, and this API key cannot submit a "
        "placeholder. If the task is still in an outbox, revoke it again after the relay has delivered it.",
        id,
    )
