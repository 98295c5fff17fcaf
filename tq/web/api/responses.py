"""What goes back: records as JSON, errors as problems (RFC 9457), and the schemas of both.

A payload or result that is JSON is that value (``payload``); all others are bytes (``payload_base64``).
"""

from __future__ import annotations

import base64
import json
import types
import typing
from collections.abc import Sequence
from typing import Any, Final, Literal, get_args, get_origin, get_type_hints

import attrs

from tq.client.models import DryRun, TaskInfo
from tq.client.operations.schedules import CronInfo
from tq.client.operations.steps import StepInfo
from tq.client.to_json import plain
from tq.errors import BrokerUnavailable, InternalError, TqError
from tq.model.task_spec import JSON, Spec
from tq.web.api.schemas import Schema
from tq.web.api.sessions import Granted

CARRIED: Final = {"payload": "content_type", "result": "result_content_type"}
"""Fields that a task's users have made, and which says what they are."""
CARRIERS: Final = (TaskInfo, StepInfo, Granted)
RETRY_AFTER_S: Final = 1
NEEDS_RETRY_AFTER: Final = (429, 503)


def answer(value: Any) -> Any:
    """As JSON has it."""
    if isinstance(value, CARRIERS):
        found = plain(value, _base64)
        for name, type_name in CARRIED.items():
            if name in found:
                del found[name]
                found |= carried(name, getattr(value, name), getattr(value, type_name))
        return found
    if isinstance(value, CronInfo):
        return {name: item for name, item in plain(value, _base64).items() if name != "task"}
    if isinstance(value, DryRun):
        return plain(attrs.evolve(value, first=()), _base64) | {"first": [answer(task) for task in value.first]}
    if attrs.has(type(value)):
        listed = {field.name: getattr(value, field.name) for field in attrs.fields(type(value))}
        if any(isinstance(item, list) for item in listed.values()):
            found = plain(
                attrs.evolve(value, **{n: [] for n, item in listed.items() if isinstance(item, list)}), _base64
            )
            return found | {n: [answer(one) for one in item] for n, item in listed.items() if isinstance(item, list)}
    if isinstance(value, list):
        return [answer(item) for item in value]
    return plain(value, _base64)


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def carried(name: str, data: bytes | None, content_type: str | None) -> dict[str, Any]:
    """One field if it is there."""
    if data is None:
        return {}
    if content_type == JSON:
        try:
            return {name: loads(data)}
        except (ValueError, RecursionError):  # it is not what it says
            pass
    return {f"{name}_base64": _base64(data)}


def _refuse(text: str) -> None:
    raise ValueError(f"JSON does not allow {text}")


def loads(text: str | bytes) -> Any:
    """Raises ValueError, RecursionError. NaN and Infinity are not JSON."""
    return json.loads(text, parse_constant=_refuse)


def dumps(value: Any) -> bytes:
    try:
        return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()
    except UnicodeEncodeError:  # half a surrogate pair in what somebody has sent
        return json.dumps(value, separators=(",", ":")).encode()


# ---- errors ------------------------------------------------------------------------------------------


def problem(error: TqError) -> tuple[int, dict[str, Any]]:
    """Status and document. done: whether what was asked has happened all the same."""
    is_unsure = isinstance(error, InternalError) or (
        isinstance(error, BrokerUnavailable) and bool(error.detail.get("sent"))
    )
    found = {
        "title": error.code.replace("_", " ").capitalize(),
        "status": error.status,
        "detail": error.message,
        "code": error.code,
        "retryable": error.retryable,
        "done": "unknown" if is_unsure else "no",
        "facts": plain(error.detail, _base64),
    }
    return error.status, found


def retry_after(error: TqError) -> int | None:
    """In whole seconds, as HTTP has it."""
    if error.retry_after is not None:
        return max(1, round(error.retry_after))
    return RETRY_AFTER_S if error.status in NEEDS_RETRY_AFTER else None


PROBLEM: Final[Schema] = {
    "type": "object",
    "required": ["title", "status", "detail", "code", "retryable", "done"],
    "properties": {
        "title": {"type": "string"},
        "status": {"type": "integer"},
        "detail": {"type": "string", "description": "What failed, and how to fix it."},
        "code": {"type": "string", "description": "A stable error code, the same as in Python and the CLI."},
        "retryable": {"type": "boolean", "description": "Whether the same request may succeed later."},
        "done": {"enum": ["no", "unknown"]},
        "facts": {"type": "object"},
    },
}

# ---- schemas -----------------------------------------------------------------------------------------

_SIMPLE: Final[dict[Any, Schema]] = {
    str: {"type": "string"},
    int: {"type": "integer"},
    float: {"type": "number"},
    bool: {"type": "boolean"},
    bytes: {"type": "string", "contentEncoding": "base64"},
    type(None): {"type": "null"},
    Any: {},
}


class Schemas:
    """Of what operations return. Records are named, and referred to."""

    def __init__(self) -> None:
        self.named: dict[str, Schema] = {}

    def of(self, kind: Any, name: str = "") -> Schema:
        if name == "fence" and kind is int:
            return {"type": "string", "pattern": "^[0-9]+$"}
        if kind in _SIMPLE:
            return _SIMPLE[kind]
        origin, arguments = get_origin(kind), get_args(kind)
        if origin is typing.Annotated:
            return self.of(arguments[0], name)
        if origin is Literal:
            return {"enum": list(arguments)}
        if origin in (types.UnionType, typing.Union):
            return {"anyOf": [self.of(one, name) for one in arguments]}
        if origin in (list, Sequence) or (origin is tuple and arguments[1:] == (Ellipsis,)):
            return {"type": "array", "items": self.of(arguments[0])}
        if origin is tuple:
            return {"type": "array", "prefixItems": [self.of(one) for one in arguments], "minItems": len(arguments)}
        if origin is dict:
            return {"type": "object", "additionalProperties": self.of(arguments[1])}
        if isinstance(kind, type) and issubclass(kind, TqError):
            return self._error()
        return self._record(kind)

    def _record(self, kind: type) -> Schema:
        reference = {"$ref": f"#/components/schemas/{kind.__name__}"}
        if kind.__name__ in self.named:
            return reference
        self.named[kind.__name__] = {}  # it may have itself
        hints = get_type_hints(kind)
        fields = {f.name: self.of(hints[f.name], f.name) for f in attrs.fields(kind) if hints[f.name] is not Spec}
        fields.pop("more", None)
        if fields.pop("raw_id", None) is not None:
            fields = {"id": {"type": "string"}, **fields}
        required = list(fields)
        if kind in CARRIERS:
            for name in set(CARRIED) & set(fields):
                required.remove(name)
                fields[name] = {"description": "Any JSON value."}
                fields[f"{name}_base64"] = {"type": "string", "contentEncoding": "base64"}
        words = " ".join((kind.__doc__ or "").partition("\n\n")[0].split())
        found = {"type": "object", "description": words, "properties": fields, "required": required}
        self.named[kind.__name__] = found
        return reference

    def _error(self) -> Schema:
        self.named["Refusal"] = {
            "type": "object",
            "description": "The reason why an item in a batch was rejected.",
            "properties": {
                "code": {"type": "string"}, "message": {"type": "string"}, "retryable": {"type": "boolean"}, "detail": {"type": "object"},
            },
            "required": ["code", "message", "retryable", "detail"],
        }  # fmt: skip
        return {"$ref": "#/components/schemas/Refusal"}
