"""A message of kombu as a task of tq, and back.

The payload is the message in JSON, as kombu's transports write it; Celery's arguments stand in its ``body``. What tq
acts upon is taken from the headers: Celery's name of the task is the type and Celery's id the id, so that ``tq list``,
``explain`` and limits speak the user's names; an ETA is waited for in the broker.
"""

from __future__ import annotations

import datetime
import uuid
from contextvars import ContextVar
from typing import Any, Final

from kombu.transport import virtual
from kombu.utils.json import dumps, loads

from tq import limits
from tq.client.celery_tasks import NO_TAG as NO_TAG
from tq.client.specs import TaskSpec
from tq.model.task_spec import JSON

PLAIN_MESSAGE_TYPE: Final = "message"
"""Type of what is no task of Celery's."""
PRIORITY_BASE: Final = 150
PRIORITY_STEP: Final = {"rabbitmq": 10, "redis": -10}
"""Between two of Celery's priorities, by the broker whose direction they have."""


RUN_BITS: Final = 16
"""Of an id, at its end: which run of a task of Celery's it is."""
CURRENT_CHORD: Final[ContextVar[str | None]] = ContextVar("tq-chord", default=None)
"""While the body of a chord is sent: the id of its group. The tags of these messages come from that."""


def build_task_spec(
    queue: str, message: dict[str, Any], priorities: str = "rabbitmq", *, is_id_taken: bool = False
) -> TaskSpec:
    """is_other: the id is taken by another message. Raises ValueError: an ETA is none."""
    headers, properties = message["headers"], message["properties"]
    name, id = headers.get("task"), headers.get("id")
    own_id = (
        None
        if is_id_taken
        else derive_task_id(id, int(headers.get("retries") or 0) + int(headers.get("replaced_task_nesting") or 0))
    )
    expiration = properties.get("expiration")
    return TaskSpec(
        type=name[: limits.NAME_CHARS_MAX] if name else PLAIN_MESSAGE_TYPE,
        payload=dumps({"headers": headers, **message}).encode(),  # first, as lists show the beginning
        queue=queue,
        priority=PRIORITY_BASE + PRIORITY_STEP[priorities] * min(max(int(properties.get("priority") or 0), 0), 9),
        not_before=_parse_eta(headers.get("eta")),
        expires_in=None if expiration is None else max(int(expiration), 1) / 1000,  # 0: it has expired
        content_type=JSON,
        id=own_id or uuid.uuid5(uuid.UUID(properties["delivery_tag"]), queue),
        tags=() if not id or own_id else (id[: limits.TAG_CHARS_MAX],),
    )  # fmt: skip


def create_delivery_tag(headers: dict[str, Any]) -> str:
    """What names a message. Of the body of a chord it is the same one each time that it is sent."""
    chord = CURRENT_CHORD.get()
    return str(uuid.uuid4() if chord is None else uuid.uuid5(uuid.NAMESPACE_OID, f"{chord}/{headers.get('id')}"))


def derive_task_id(id: str | None, run: int = 0) -> uuid.UUID | None:
    """Celery sends a retry as a new message with the old id, while the task still runs. Ours differ in their last
    digits, so all runs are found by those before them. None: it is no UUID."""
    try:
        return uuid.UUID(int=uuid.UUID(id).int ^ (run % (1 << RUN_BITS)))
    except (AttributeError, TypeError, ValueError):
        return None


def decode_message(payload: bytes, id: str | None = None) -> dict[str, Any]:
    """id: of the task that it is."""
    message: dict[str, Any] = loads(payload.decode())
    properties = message["properties"]
    if properties["delivery_tag"] == NO_TAG:
        expires_ms = properties.get("expiration")
        expires = (
            None if expires_ms is None else _get_submit_time(id) + datetime.timedelta(milliseconds=int(expires_ms))
        )
        message["headers"].update(id=id, root_id=id, expires=expires and expires.isoformat())
        properties["correlation_id"] = id
    return message


def _get_submit_time(id: str | None) -> datetime.datetime:
    """When a schedule has submitted this task: the brokers give it a UUIDv7."""
    return datetime.datetime.fromtimestamp((uuid.UUID(id).int >> 80) / 1000, datetime.UTC)


def decode_body(body: str, encoding: str | None = None) -> str | bytes:
    """A body as its serializer has made it."""
    return virtual.Base64().decode(body) if encoding == "base64" else body


def _parse_eta(eta: str | None) -> datetime.datetime | None:
    """Celery writes UTC where it names no zone."""
    if not eta:
        return None
    moment = datetime.datetime.fromisoformat(eta)
    return moment if moment.tzinfo else moment.replace(tzinfo=datetime.UTC)
