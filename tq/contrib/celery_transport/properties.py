"""Validates the properties of a published message.

Celery turns every unknown option of ``apply_async`` into a message property, which the task reads from
``request.properties``. Like Redis, tq delivers those that have a JSON form, and rejects a message with any other.
"""

from typing import Any, Final

from kombu.exceptions import EncodeError
from kombu.utils.json import dumps, loads

from tq.contrib.celery_transport.messages import DECODING_ERRORS

_SCALARS: Final = frozenset({str, int, bool, type(None)})


def check_properties(message: dict[str, Any]) -> None:
    """Raise ``EncodeError`` if a worker could not decode one of the message's properties."""
    for name, value in message["properties"].items():
        if value.__class__ not in _SCALARS and not _has_json_form(value):
            raise EncodeError(
                f"cannot send {message['headers'].get('task', 'a message')}: the option {name} has a value "
                f"({type(value).__name__}) that cannot be serialized as JSON. Remove the option, or pass a JSON value"
            )


def _has_json_form(value: object) -> bool:
    try:
        loads(dumps(value))  # kombu can write a dict that it then mistakes for one of its own type markers.
    except DECODING_ERRORS:
        return False
    return True
