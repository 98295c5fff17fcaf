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
from tq.client.to_json import to_json_value as plain
from tq.errors import BrokerUnavailable, InternalError, TqError
from tq.model.task_spec import JSON, Spec
from tq.web.api.schemas import Schema
from tq.web.api.sessions import Granted

CONTENT_TYPE_FIELDS: Final = {"payload": "content_type", "result": "result_content_type"}
"""Fields that a task's users have made, and which says what they are."""
RECORDS_WITH_USER_DATA: Final = (TaskInfo, StepInfo, Granted)
RETRY_AFTER_S: Final = 1
NEEDS_RETRY_AFTER: Final = (429, 503)


def to_json_value(value: Any) -> Any:
    """As JSON has it."""
    if isinstance(value, RECORDS_WITH_USER_DATA):
        found = plain(value, _encode_base64)
        for name, type_name in CONTENT_TYPE_FIELDS.items():
            if name in found:
                del found[name]
                found |= encode_user_data(name, getattr(value, name), getattr(value, type_name))
        return found
    if isinstance(value, CronInfo):
        return {name: item for name, item in plain(value, _encode_base64).items() if name != "task"}
    if isinstance(value, DryRun):
        return plain(attrs.evolve(value, first=()), _encode_base64) | {
            "first": [to_json_value(task) for task in value.first]
        }
    if attrs.has(type(value)):
        listed = {field.name: getattr(value, field.name) for field in attrs.fields(type(value))}
        if any(isinstance(item, list) for item in listed.values()):
            found = plain(
                attrs.evolve(value, **{n: [] for n, item in listed.items() if isinstance(item, list)}), _encode_base64
            )
            return found | {
                n: [to_json_value(one) for one in item] for n, item in listed.items() if isinstance(item, list)
            }
    if isinstance(value, list):
        return [to_json_value(item) for item in value]
    return plain(value, _encode_base64)


def _encode_base64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def encode_user_data(name: str, data: bytes | None, content_type: str | None) -> dict[str, Any]:
    """One field if it is there."""
    if data is None:
        return {}
    if content_type == JSON:
        try:
            return {name: loads(data)}
        except (ValueError, RecursionError):  # it is not what it says
            pass
    return {f"{name}_base64": _encode_base64(data)}


def _reject_constant(text: str) -> None:
    raise ValueError(f"JSON does not allow {text}")


def loads(text: str | bytes) -> Any:
    """Raises ValueError, RecursionError. NaN and Infinity are not JSON."""
    return json.loads(text, parse_constant=_reject_constant)


def dumps(value: Any) -> bytes:
    try:
        return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()
    except UnicodeEncodeError:  # half a surrogate pair in what somebody has sent
        return json.dumps(value, separators=(",", ":")).encode()


# ---- errors ------------------------------------------------------------------------------------------


def build_problem(error: TqError) -> tuple[int, dict[str, Any]]:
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
        "facts": plain(error.detail, _encode_base64),
    }
    return error.status, found


def get_retry_after_s(error: TqError) -> int | None:
    """In whole seconds, as HTTP has it."""
    if error.retry_after is not None:
        return max(1, round(error.retry_after))
    return RETRY_AFTER_S if error.status in NEEDS_RETRY_AFTER else None


PROBLEM_SCHEMA: Final[Schema] = {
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

_SCALAR_SCHEMAS: Final[dict[Any, Schema]] = {
    str: {"type": "string"},
    int: {"type": "integer"},
    float: {"type": "number"},
    bool: {"type": "boolean"},
    bytes: {"type": "string", "contentEncoding": "base64"},
    type(None): {"type": "null"},
    Any: {},
}


class SchemaRegistry:
    """Of what operations return. Records are named, and referred to."""

    def __init__(self) -> None:
        self.components: dict[str, Schema] = {}

    def build_schema(self, kind: Any, name: str = "") -> Schema:
        if name == "fence" and kind is int:
            return {"type": "string", "pattern": "^[0-9]+$"}
        if kind in _SCALAR_SCHEMAS:
            return _SCALAR_SCHEMAS[kind]
        origin, arguments = get_origin(kind), get_args(kind)
        if origin is typing.Annotated:
            return self.build_schema(arguments[0], name)
        if origin is Literal:
            return {"enum": list(arguments)}
        if origin in (types.UnionType, typing.Union):
            return {"anyOf": [self.build_schema(one, name) for one in arguments]}
        if origin in (list, Sequence) or (origin is tuple and arguments[1:] == (Ellipsis,)):
            return {"type": "array", "items": self.build_schema(arguments[0])}
        if origin is tuple:
            return {
                "type": "array",
                "prefixItems": [self.build_schema(one) for one in arguments],
                "minItems": len(arguments),
            }
        if origin is dict:
            return {"type": "object", "additionalProperties": self.build_schema(arguments[1])}
        if isinstance(kind, type) and issubclass(kind, TqError):
            return self._register_error()
        return self._register_record(kind)

    def _register_record(self, kind: type) -> Schema:
        reference = {"$ref": f"#/components/schemas/{kind.__name__}"}
        if kind.__name__ in self.components:
            return reference
        self.components[kind.__name__] = {}  # it may have itself
        hints = get_type_hints(kind)
        fields = {
            f.name: self.build_schema(hints[f.name], f.name) for f in attrs.fields(kind) if hints[f.name] is not Spec
        }
        fields.pop("more", None)
        if fields.pop("raw_id", None) is not None:
            fields = {"id": {"type": "string"}, **fields}
        required = list(fields)
        if kind in RECORDS_WITH_USER_DATA:
            for name in set(CONTENT_TYPE_FIELDS) & set(fields):
                required.remove(name)
                fields[name] = {"description": "Any JSON value."}
                fields[f"{name}_base64"] = {"type": "string", "contentEncoding": "base64"}
        words = " ".join((kind.__doc__ or "").partition("\n\n")[0].split())
        found = {"type": "object", "description": words, "properties": fields, "required": required}
        self.components[kind.__name__] = found
        return reference

    def _register_error(self) -> Schema:
        self.components["Refusal"] = {
            "type": "object",
            "description": "The reason why an item in a batch was rejected.",
            "properties": {
                "code": {"type": "string"}, "message": {"type": "string"}, "retryable": {"type": "boolean"}, "detail": {"type": "object"},
            },
            "required": ["code", "message", "retryable", "detail"],
        }  # fmt: skip
        return {"$ref": "#/components/schemas/Refusal"}
