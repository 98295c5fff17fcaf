"""Records as JSON has them, the same for the command line and for HTTP.

Fences are text there, because they grow beyond what JavaScript can count. Times are epoch seconds.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import attrs

from tq.errors import TqError


def to_json_value(value: Any, octets: Callable[[bytes], Any], name: str = "") -> Any:
    """A record of the client, or a part of one. octets: how bytes are written. name: of the field that has it."""
    if isinstance(value, TqError):
        return {"code": value.code, "message": value.message, "retryable": value.retryable, "detail": value.detail}
    if isinstance(value, (bytes, bytearray, memoryview)):
        return octets(bytes(value))
    if attrs.has(type(value)):
        fields = {f.name: to_json_value(getattr(value, f.name), octets, f.name) for f in attrs.fields(type(value))}
        if "raw_id" in fields:
            del fields["raw_id"]
            fields = {"id": value.id, **fields}
        return {**fields, **fields.pop("more", {})}
    if isinstance(value, dict):
        return {str(key): to_json_value(item, octets, str(key)) for key, item in value.items()}
    if isinstance(value, Iterable) and not isinstance(value, str):
        return [to_json_value(item, octets) for item in value]
    if name == "fence" and isinstance(value, int):
        return str(value)
    return value
