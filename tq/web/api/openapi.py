"""Generate the OpenAPI document from the table of operations and the records that they return."""

from __future__ import annotations

from typing import Any, Final, get_type_hints

from tq.auth.permissions import Permission, names_of
from tq.version import VERSION
from tq.web.api.operations import BODY, OPEN, Operation
from tq.web.api.responses import PROBLEM, Schemas
from tq.web.api.routes import OPERATIONS, PREFIX
from tq.web.api.schemas import Many, Schema, object_schema
from tq.web.api.task_stream import Parts
from tq.web.api.tasks import Bytes, Events

PROBLEM_TYPE: Final = "application/problem+json"
STREAM_TYPE: Final = "text/event-stream"
JSON_TYPE: Final = "application/json"


def document(path_prefix: str = "") -> dict[str, Any]:
    schemas = Schemas()
    paths: dict[str, dict[str, Any]] = {}
    for operation in OPERATIONS:
        described = _operation(operation, schemas)
        paths.setdefault(operation.path, {})[operation.method.lower()] = described
        if operation.has_name:
            path = operation.path.replace("{name}", OPEN)
            paths.setdefault(path, {})[operation.method.lower()] = _with_name_in_query(described)
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "tq",
            "version": VERSION,
            "description": "The HTTP API of tq, a distributed task queue.",
        },
        "servers": [{"url": path_prefix + PREFIX}],
        "security": [{"key": []}, {}],
        "paths": paths,
        "components": {
            "securitySchemes": {"key": {"type": "http", "scheme": "bearer", "description": "A tq API key: tq_…"}},
            "schemas": {**schemas.named, "Failure": PROBLEM},
        },
    }


def _operation(operation: Operation, schemas: Schemas) -> dict[str, Any]:
    summary, _, more = (operation.call.__doc__ or "").strip().partition("\n\n")
    words = [" ".join(more.split()), f"Required permission: {_permissions(operation.needs)}."]
    if operation.command:
        words.append(f"CLI equivalent: `{operation.command}`.")
    found: dict[str, Any] = {
        "operationId": operation.name,
        "summary": " ".join(summary.split()),
        "description": "\n\n".join(word for word in words if word),
        "parameters": _parameters(operation),
        "responses": _responses(operation, schemas),
    }
    if operation.has_document:
        kinds = operation.in_document()
        required = [name for name in operation.required if name in kinds]
        schema = kinds[BODY].schema if BODY in kinds else object_schema(kinds, required)
        needed = [name for group in operation.groups.values() if group.is_needed for name in group]
        if needed:
            schema["anyOf"] = [{"required": [name]} for name in needed]
        found["requestBody"] = {"required": bool(required or needed), "content": {JSON_TYPE: {"schema": schema}}}
    elif operation.raw_body is not None:
        found["requestBody"] = {"required": False, "content": {JSON_TYPE: {"schema": {}}, "*/*": {}}}
    return found


def _permissions(needs: Permission) -> str:
    return " or ".join(names_of(needs))


def _parameters(operation: Operation) -> list[dict[str, Any]]:
    found = []
    for name in operation.in_path:
        schema = operation.kinds[name].schema
        if name == "name":
            schema = {**schema, "not": {"const": OPEN}}
        found.append({"name": name, "in": "path", "required": True, "schema": schema})
    for name, kind in operation.in_query().items():
        found.append(_query(name, kind.schema, is_list=isinstance(kind, Many), is_required=name in operation.required))
    if operation.method == "POST":
        schema = {"type": "string", "minLength": 1, "maxLength": KEY_CHARS_MAX, "pattern": "^[!-~]+$"}
        found.append({"name": "Idempotency-Key", "in": "header", "required": False, "schema": schema})
    return found


KEY_CHARS_MAX: Final = 200
"""The maximum length of the ``Idempotency-Key`` header. It leaves room for the item number that a batch appends."""


def _query(name: str, schema: Schema, *, is_list: bool = False, is_required: bool = False) -> dict[str, Any]:
    found = {"name": name, "in": "query", "required": is_required, "schema": schema}
    return {**found, "style": "form", "explode": True} if is_list else found


def _with_name_in_query(described: dict[str, Any]) -> dict[str, Any]:
    """Describe the variant that takes the name in the query, because proxies split names that contain a slash."""
    first, *others = described["parameters"]
    schema = {name: value for name, value in first["schema"].items() if name != "not"}
    return {
        **described,
        "operationId": f"{described['operationId']}_by_query",
        "parameters": [_query("name", schema, is_required=True), *others],
    }


def _responses(operation: Operation, schemas: Schemas) -> dict[str, Any]:
    answer = get_type_hints(operation.call)["return"]
    if answer is type(None):
        return {"204": {"description": "Success."}, "default": FAILURE}
    if answer is Bytes:
        content: dict[str, Any] = {"*/*": {}}
    elif answer in (Events, Parts):
        content = {STREAM_TYPE: {"schema": {"type": "string"}}}
    else:
        content = {JSON_TYPE: {"schema": schemas.of(answer)}}
    found: dict[str, Any] = {
        str(status): {"description": "Success.", "content": content} for status in operation.statuses
    }
    return {**found, "default": FAILURE}


FAILURE: Final = {
    "description": "The request failed. Nothing was changed unless the error states otherwise.",
    "content": {PROBLEM_TYPE: {"schema": {"$ref": "#/components/schemas/Failure"}}},
}
