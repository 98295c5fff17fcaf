"""Converts results to JSON and errors to RFC 9457 problem documents, and builds the JSON Schemas of both.

A payload or result with a JSON content type is embedded as a JSON value (``payload``). Any other is encoded as Base64
(``payload_base64``).
"""

import base64
import json
import types
import typing
from collections.abc import Callable, Sequence
from typing import Any, Final, Literal, get_args, get_origin, get_type_hints

import attrs

from tq.client import to_json
from tq.client.models import DryRun, TaskInfo
from tq.client.operations.schedules import CronInfo
from tq.client.operations.steps import StepInfo
from tq.client.operations.values import StoredValue, TaskValues
from tq.client.unknown_outcome import is_outcome_unknown
from tq.errors import TqError
from tq.model.task_spec import JSON, Spec
from tq.web.api.schemas import Schema
from tq.web.api.sessions import Granted

CONTENT_TYPE_FIELDS: Final = {"payload": "content_type", "result": "result_content_type", "data": "content_type"}
"""The fields that hold user data, each with the field that holds its content type."""
RECORDS_WITH_USER_DATA: Final = (TaskInfo, StepInfo, Granted, StoredValue)
RETRY_AFTER_S: Final = 1
NEEDS_RETRY_AFTER: Final = (429, 503)


def to_json_value(value: Any) -> Any:
    """Convert an API operation's return value to data that ``json.dumps`` accepts. A schedule's task is omitted.

    Payloads and results are embedded as JSON values if they are JSON, and as Base64 otherwise.
    """
    if isinstance(value, RECORDS_WITH_USER_DATA):
        document = _encode_fields(value)
        for name, type_name in CONTENT_TYPE_FIELDS.items():
            if name in document:
                del document[name]
                document |= encode_user_data(name, getattr(value, name), getattr(value, type_name))
        return document
    if isinstance(value, TaskValues):
        values = {name: to_json_value(stored) for name, stored in value.values.items()}
        return _encode_fields(attrs.evolve(value, values={})) | {"values": values}
    if isinstance(value, CronInfo):
        return {name: item for name, item in _encode_fields(value).items() if name != "task"}
    # A dry run lists its first matching tasks, whose payloads need the conversion above.
    if isinstance(value, DryRun):
        return _encode_fields(attrs.evolve(value, first=())) | {"first": [to_json_value(task) for task in value.first]}
    # The items of a record's lists are converted separately, because they may have payloads or results too.
    if attrs.has(type(value)):
        fields = {field.name: getattr(value, field.name) for field in attrs.fields(type(value))}
        if any(isinstance(item, list) for item in fields.values()):
            document = _encode_fields(
                attrs.evolve(value, **{name: [] for name, item in fields.items() if isinstance(item, list)})
            )
            return document | {
                name: [to_json_value(element) for element in item]
                for name, item in fields.items()
                if isinstance(item, list)
            }
    if isinstance(value, list):
        return [to_json_value(item) for item in value]
    return _encode_fields(value)


def _encode_fields(value: Any) -> Any:
    """Convert a value field by field, with bytes in Base64."""
    return to_json.to_json_value(value, _encode_base64)


def _encode_base64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def encode_user_data(name: str, data: bytes | None, content_type: str | None) -> dict[str, Any]:
    """Return ``{name: value}`` for JSON data, ``{name_base64: text}`` for other data, and nothing for None."""
    if data is None:
        return {}
    if content_type == JSON:
        try:
            return {name: loads(data)}
        except ValueError, RecursionError:  # The data is not valid JSON, despite its content type.
            pass
    return {f"{name}_base64": _encode_base64(data)}


def _reject_constant(text: str) -> None:
    raise ValueError(f"JSON does not allow {text}")


def loads(text: str | bytes, parse_float: Callable[[str], Any] | None = None) -> Any:
    """Parse JSON strictly, rejecting NaN and Infinity. Raises ValueError or RecursionError."""
    return json.loads(text, parse_float=parse_float, parse_constant=_reject_constant)


def dumps(value: Any) -> bytes:
    """Encode a value as compact UTF-8 JSON."""
    try:
        return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()
    except UnicodeEncodeError:  # User data contains a lone surrogate, which only an escape can encode.
        return json.dumps(value, separators=(",", ":")).encode()


# ---- errors ------------------------------------------------------------------------------------------


def build_problem(error: TqError) -> tuple[int, dict[str, Any]]:
    """Return the HTTP status and the problem document for an error.

    ``done`` is ``"unknown"`` if the request may have taken effect despite the error, and ``"no"`` otherwise.
    """
    document = {
        "title": error.code.replace("_", " ").capitalize(),
        "status": error.status,
        "detail": error.message,
        "code": error.code,
        "retryable": error.retryable,
        "done": "unknown" if is_outcome_unknown(error) else "no",
        "facts": _encode_fields(error.detail),
    }
    return error.status, document


def get_retry_after_s(error: TqError) -> int | None:
    """Return the value of the ``Retry-After`` header in whole seconds, or None if the response needs none."""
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
    """Builds JSON Schemas for the return types of operations, and collects the schemas of records in ``components``."""

    def __init__(self) -> None:
        self.components: dict[str, Schema] = {}

    def build_schema(self, annotation: Any, name: str = "") -> Schema:
        """Return the JSON Schema of a type annotation. ``name`` is the name of the field that has this type.

        Fencing tokens are sent as strings, because they can exceed JavaScript's safe integer range.
        """
        if name == "fence" and annotation is int:
            return {"type": "string", "pattern": "^[0-9]+$"}
        if annotation in _SCALAR_SCHEMAS:
            return _SCALAR_SCHEMAS[annotation]
        origin, arguments = get_origin(annotation), get_args(annotation)
        if origin is typing.Annotated:
            return self.build_schema(arguments[0], name)
        if origin is Literal:
            return {"enum": list(arguments)}
        if origin in (types.UnionType, typing.Union):
            return self._build_union(arguments, name)
        if origin in (list, Sequence) or (origin is tuple and arguments[1:] == (Ellipsis,)):
            return {"type": "array", "items": self.build_schema(arguments[0])}
        if origin is tuple:
            return {
                "type": "array",
                "prefixItems": [self.build_schema(argument) for argument in arguments],
                "minItems": len(arguments),
            }
        if origin is dict:
            return {"type": "object", "additionalProperties": self.build_schema(arguments[1])}
        if isinstance(annotation, type) and issubclass(annotation, TqError):
            return self._register_error()
        return self._register_record(annotation)

    def _build_union(self, members: Sequence[Any], name: str) -> Schema:
        """Return the schema of a union, in a form that OpenAPI Generator translates correctly."""
        schemas = [self.build_schema(member, name) for member in members]
        if type(None) in members or not any(map(attrs.has, members)):
            return {"anyOf": schemas}
        for member, schema in zip(members, schemas, strict=True):
            if schema.get("items") in schemas:  # For ``T | list[T]``, the generated code would import T twice.
                record = get_args(member)[0].__name__
                self.components[f"{record}Item"] = self.components[record]
                schema["items"] = {"$ref": f"#/components/schemas/{record}Item"}
        return {"oneOf": schemas}  # The records of an "anyOf" would be merged into one that fits no response.

    def _register_record(self, record_class: type) -> Schema:
        """Add the JSON Schema of an attrs class to ``components`` if it is new, and return a reference to it.

        The schema follows the record's JSON form. It omits embedded task specs and ``more``, which holds unrecognized
        fields. ``raw_id`` becomes ``id``, and a payload or result is either a JSON value or Base64.
        """
        reference = {"$ref": f"#/components/schemas/{record_class.__name__}"}
        if record_class.__name__ in self.components:
            return reference
        self.components[record_class.__name__] = {}  # The placeholder ends the recursion if the record contains itself.
        hints = get_type_hints(record_class)
        fields = {
            field.name: self.build_schema(hints[field.name], field.name)
            for field in attrs.fields(record_class)
            if hints[field.name] is not Spec
        }
        fields.pop("more", None)
        if fields.pop("raw_id", None) is not None:
            fields = {"id": {"type": "string"}, **fields}
        required = list(fields)
        if record_class in RECORDS_WITH_USER_DATA:
            for name in set(CONTENT_TYPE_FIELDS) & set(fields):
                required.remove(name)
                fields[name] = {"description": "Any JSON value."}
                fields[f"{name}_base64"] = {"type": "string", "contentEncoding": "base64"}
        description = " ".join((record_class.__doc__ or "").partition("\n\n")[0].split())
        schema = {"type": "object", "description": description, "properties": fields, "required": required}
        self.components[record_class.__name__] = schema
        return reference

    def _register_error(self) -> Schema:
        """Add the schema of an error for one item of a batch to ``components``, and return a reference to it."""
        self.components["Refusal"] = {
            "type": "object",
            "description": "The reason why an item in a batch was rejected.",
            "properties": {
                "code": {"type": "string"},
                "message": {"type": "string"},
                "retryable": {"type": "boolean"},
                "detail": {"type": "object"},
            },
            "required": ["code", "message", "retryable", "detail"],
        }
        return {"$ref": "#/components/schemas/Refusal"}
