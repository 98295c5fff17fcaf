"""Converts between kombu messages and tq tasks.

The payload is the whole message as JSON, as in kombu's other transports, with Celery's arguments in its ``body``.
Celery's task name becomes the task type and Celery's ID the task ID, so that ``tq list``, ``tq explain`` and limits use
the names that users know. The broker holds a task with an ETA until it is due.
"""

import datetime
import uuid
from contextvars import ContextVar
from typing import Any, Final

from kombu.serialization import prepare_accept_content
from kombu.transport import virtual
from kombu.utils.json import dumps, loads

from tq import limits
from tq.client.specs import TaskSpec
from tq.contrib.automatic.celery_messages import NO_TAG as NO_TAG
from tq.contrib.celery_priorities import PRIORITY_BASE, PRIORITY_STEP
from tq.model.notices import NOTICE_HEADER
from tq.model.task_spec import JSON

PLAIN_MESSAGE_TYPE: Final = "message"
"""The task type of messages that are not Celery tasks."""
RUN_BITS: Final = 16
"""The number of low bits of a task ID that distinguish the runs of one Celery task."""
CURRENT_CHORD: Final[ContextVar[str | None]] = ContextVar("tq-chord", default=None)
"""The group ID of the chord whose body is being sent, from which the body's delivery tags are derived."""
DECODING_ERRORS: Final = (ArithmeticError, AttributeError, LookupError, RecursionError, TypeError, ValueError)
"""The exceptions with which tq, kombu and Celery fail on a message that has the wrong structure."""


class DeliveryTag(str):
    """A delivery tag that this process has created for a message that it is publishing."""

    __slots__ = ()


class MalformedMessageError(Exception):
    """A task's payload is not a message that Celery can run."""

    @classmethod
    def of(cls, cause: BaseException) -> MalformedMessageError:
        return cls(
            f"the payload is not a Celery message that this worker can read ({type(cause).__name__}: {cause}). Send "
            "Celery tasks with `delay()` or `celery call`, and with a serializer in `accept_content`. `tq submit` and "
            "tq's own API need a task that is defined with `tq.App`, in a queue that no Celery worker serves"
        )


def build_task_spec(
    queue: str, message: dict[str, Any], priorities: str = "rabbitmq", *, is_id_taken: bool = False
) -> TaskSpec:
    """Build the tq task that carries a Celery message. Raises ValueError if the message's ETA is invalid.

    ``priorities`` names the broker whose order of priorities is imitated, "rabbitmq" or "redis". The task's ID is
    normally derived from Celery's ID. Pass ``is_id_taken`` if another message already uses that ID. It is then derived
    from the message's delivery tag.
    """
    headers, properties = message["headers"], message["properties"]
    name, id = headers.get("task"), headers.get("id")
    # Celery reuses a task's ID for its retries and for tasks that replace it, so each of those needs its own tq ID.
    task_id = None
    if not is_id_taken:
        run_number = int(headers.get("retries") or 0) + int(headers.get("replaced_task_nesting") or 0)
        task_id = derive_task_id(id, run_number)
    return TaskSpec(
        type=name[: limits.NAME_CHARS_MAX] if name else PLAIN_MESSAGE_TYPE,
        # The headers come first, because task lists read only the beginning of a payload.
        payload=dumps({"headers": headers, **message}).encode(),
        queue=queue,
        priority=PRIORITY_BASE + PRIORITY_STEP[priorities] * min(max(int(properties.get("priority") or 0), 0), 9),
        not_before=_parse_eta(headers.get("eta")),
        expires_in=_parse_expiration(properties.get("expiration")),
        content_type=JSON,
        headers={NOTICE_HEADER: "1"} if name else None,
        id=task_id or uuid.uuid5(uuid.UUID(properties["delivery_tag"]), queue),
        # If the tq ID is not derived from Celery's ID, a tag keeps Celery's ID searchable.
        tags=() if not id or task_id else (id[: limits.TAG_CHARS_MAX],),
    )


def create_delivery_tag(headers: dict[str, Any]) -> DeliveryTag:
    """Return the UUID that identifies a new message. It is normally random.

    A chord's body, which is the task that runs after all members of a group, may be sent more than once. Its tag is
    derived from the chord's ID and its own, so that the repeats can be recognized as duplicates.
    """
    chord = CURRENT_CHORD.get()
    return DeliveryTag(
        uuid.uuid4() if chord is None else uuid.uuid5(uuid.NAMESPACE_OID, f"{chord}/{headers.get('id')}")
    )


def derive_task_id(id: str | None, run: int = 0) -> uuid.UUID | None:
    """Return the tq task ID for one run of a Celery task, or None if Celery's ID is not a UUID.

    Celery sends a retry as a new message with the same ID while the task is still running. The tq IDs of the runs
    differ only in their last digits, so a prefix search finds all of them.
    """
    try:
        # The first run, number 0, keeps Celery's ID.
        return uuid.UUID(int=uuid.UUID(id).int ^ (run % (1 << RUN_BITS)))
    except AttributeError, TypeError, ValueError:
        return None


def decode_message(payload: bytes, id: str | None = None) -> dict[str, Any]:
    """Decode a tq task's payload into a kombu message. ``id`` is the tq task ID.

    All runs of a schedule share one stored message, which has no delivery tag (``NO_TAG``), ID or expiry time. Such a
    message gets the tq task ID as its Celery ID, and an expiry that counts from the run's submission.

    Anyone can submit any payload to a queue, so callers must handle ``DECODING_ERRORS``.
    """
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
    """Return when a schedule submitted a task, from the timestamp in the UUIDv7 that the brokers gave it."""
    # The first 48 of a UUIDv7's 128 bits are its creation time in Unix milliseconds.
    return datetime.datetime.fromtimestamp((uuid.UUID(id).int >> 80) / 1000, datetime.UTC)


def decode_body(body: str, encoding: str | None = None) -> str | bytes:
    """Return a message body as its serializer produced it."""
    return virtual.Base64().decode(body) if encoding == "base64" else body


class DecodingChannel:
    """The minimal channel that a kombu message needs in order to decode its body."""

    no_ack_consumers = None

    decode_body = staticmethod(decode_body)


def load_message(app: Any, payload: bytes, id: str) -> virtual.Message:
    """Return the kombu message of the tq task ``id``. It decodes only the content types that ``app`` accepts."""
    accept = prepare_accept_content(app.conf.accept_content)
    return virtual.Message(decode_message(payload, id), DecodingChannel(), accept=accept)


def _parse_expiration(milliseconds: str | None) -> float | None:
    """Return the seconds until the broker expires a message. Only the worker checks an expiry beyond tq's limit."""
    if milliseconds is None or int(milliseconds) > limits.DURATION_MS_MAX:
        return None
    return max(int(milliseconds), 1) / 1000  # Zero means that the message has already expired.


def _parse_eta(eta: str | None) -> datetime.datetime | None:
    """Parse an ETA. Celery uses UTC if the value has no time zone."""
    if not eta:
        return None
    moment = datetime.datetime.fromisoformat(eta)
    return moment if moment.tzinfo else moment.replace(tzinfo=datetime.UTC)
