"""Selects the properties that a published message keeps.

Celery turns every unknown option of ``apply_async`` into a message property, which the task reads from
``request.properties``. Redis delivers those that have a JSON form, and so does tq. Redis rejects a message with any
other property. tq sends the message without it, because existing programs depend on that.
"""

from __future__ import annotations

from typing import Any, Final

from kombu.utils.json import dumps, loads

from tq.contrib.celery_transport.messages import DECODING_ERRORS
from tq.util.warn_once import OnceLogger

STANDARD_PROPERTIES: Final = frozenset(
    {"app_id", "body_encoding", "cluster_id", "content_encoding", "content_type", "correlation_id", "delivery_info"}
    | {"delivery_mode", "delivery_tag", "expiration", "message_id", "priority", "reply_to", "timestamp", "type"}
    | {"user_id"}
)
"""The properties of AMQP and kombu. They can affect the delivery, so an invalid value fails the call."""
_DROPPED: Final = OnceLogger("tq.contrib.under_celery.properties")


def select_properties(message: dict[str, Any]) -> dict[str, Any]:
    """Return the message's properties, without the custom ones that a worker could not decode."""
    selected = {}
    for name, value in message["properties"].items():
        if name in STANDARD_PROPERTIES or _has_json_form(value):
            selected[name] = value
        else:
            subject = str(message["headers"].get("task", "a message"))
            _DROPPED.warn(
                (subject, name),
                "tq: sending %s without the option %s, because its value (%s) cannot be serialized as JSON. Remove the "
                "option, or pass a JSON value if the receiver needs it in `request.properties`.",
                subject,
                name,
                type(value).__name__,
            )
    return selected


def _has_json_form(value: object) -> bool:
    try:
        loads(dumps(value))  # kombu can write a dict that it then mistakes for one of its own type markers.
    except DECODING_ERRORS:
        return False
    return True
