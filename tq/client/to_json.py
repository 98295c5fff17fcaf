"""Converts the client's records to JSON values, for both the CLI and the HTTP API.

Fencing tokens become strings, because they can exceed JavaScript's safe integer range. Times are Unix timestamps.
"""

from collections.abc import Callable, Iterable
from typing import Any

import attrs

from tq.errors import TqError


def to_json_value(value: Any, encode_bytes: Callable[[bytes], Any], name: str = "") -> Any:
    """Convert a record, or any part of one, to a JSON value.

    ``encode_bytes`` converts binary data. ``name`` is the name of the field that holds ``value``.
    """
    if isinstance(value, TqError):
        return {"code": value.code, "message": value.message, "retryable": value.retryable, "detail": value.detail}
    if isinstance(value, (bytes, bytearray, memoryview)):
        return encode_bytes(bytes(value))
    if attrs.has(type(value)):
        fields = {
            f.name: to_json_value(getattr(value, f.name), encode_bytes, f.name) for f in attrs.fields(type(value))
        }
        if "raw_id" in fields:  # The record stores its ID as bytes. Show the UUID string instead.
            del fields["raw_id"]
            fields = {"id": value.id, **fields}
        # `more` holds unrecognized fields from a newer broker, which are shown like the other fields.
        return {**fields, **fields.pop("more", {})}
    if isinstance(value, dict):
        return {str(key): to_json_value(item, encode_bytes, str(key)) for key, item in value.items()}
    if isinstance(value, Iterable) and not isinstance(value, str):
        return [to_json_value(item, encode_bytes) for item in value]
    if name == "fence" and isinstance(value, int):
        return str(value)
    return value
