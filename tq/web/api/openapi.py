"""Generate the OpenAPI document from the table of operations and the records that they return."""

from typing import Any, Final, get_type_hints

from tq.auth.permissions import Permission, names_of
from tq.version import VERSION
from tq.web.api.operations import BODY, NAME_PLACEHOLDER, Operation
from tq.web.api.responses import PROBLEM_SCHEMA, SchemaRegistry
from tq.web.api.routes import API_PREFIX, OPERATIONS
from tq.web.api.schemas import Array, Schema, build_object_schema
from tq.web.api.task_stream import PartStream
from tq.web.api.tasks import EventSubscription, RawContent

PROBLEM_TYPE: Final = "application/problem+json"
STREAM_TYPE: Final = "text/event-stream"
JSON_TYPE: Final = "application/json"


def build_document(path_prefix: str = "") -> dict[str, Any]:
    """Build the OpenAPI document for the HTTP API. ``path_prefix`` is the server's path behind a proxy.

    An endpoint with a name in its path is listed a second time with the name in the query, for names that contain a
    slash.
    """
    schemas = SchemaRegistry()
    paths: dict[str, dict[str, Any]] = {}
    for operation in OPERATIONS:
        described = _describe_operation(operation, schemas)
        paths.setdefault(operation.path, {})[operation.method.lower()] = described
        if operation.has_name_in_path:
            path = operation.path.replace("{name}", NAME_PLACEHOLDER)
            paths.setdefault(path, {})[operation.method.lower()] = _describe_name_in_query_variant(described)
    return {
        "openapi": "3.1.0",
        "info": {"title": "tq", "version": VERSION, "description": "The HTTP API of tq, a distributed task queue."},
        "servers": [{"url": path_prefix + API_PREFIX}],
        # The empty alternative makes the API key optional, because a cluster may not require one.
        "security": [{"key": []}, {}],
        "paths": paths,
        "components": {
            "securitySchemes": {"key": {"type": "http", "scheme": "bearer", "description": "A tq API key: tq_…"}},
            "schemas": {**schemas.components, "Failure": PROBLEM_SCHEMA},
        },
    }


def _describe_operation(operation: Operation, schemas: SchemaRegistry) -> dict[str, Any]:
    """Return the OpenAPI description of an endpoint, with its text taken from the handler's docstring."""
    summary, _, details = (operation.handler.__doc__ or "").strip().partition("\n\n")
    paragraphs = [" ".join(details.split()), f"Required permission: {_format_permissions(operation.permissions)}."]
    if operation.command:
        paragraphs.append(f"CLI equivalent: `{operation.command}`.")
    description: dict[str, Any] = {
        "operationId": operation.name,
        "summary": " ".join(summary.split()),
        "description": "\n\n".join(paragraph for paragraph in paragraphs if paragraph),
        "parameters": _describe_parameters(operation),
        "responses": _describe_responses(operation, schemas),
    }
    if operation.has_json_body:
        validators = operation.get_body_parameters()
        required = [name for name in operation.required if name in validators]
        schema = validators[BODY].schema if BODY in validators else build_object_schema(validators, required)
        # A required group of parameters, such as a filter, needs at least one of its members.
        alternatives = [name for group in operation.groups.values() if group.is_required for name in group]
        if alternatives:
            # Generators take a bare "anyOf" for a union of types. They skip the equivalent double negation.
            schema["not"] = {"not": {"anyOf": [{"required": [name]} for name in alternatives]}}
        description["requestBody"] = {
            "required": bool(required or alternatives),
            "content": {JSON_TYPE: {"schema": schema}},
        }
    elif operation.raw_body_parameter is not None:
        description["requestBody"] = {"required": False, "content": {JSON_TYPE: {"schema": {}}, "*/*": {}}}
    return description


def _format_permissions(permissions: Permission) -> str:
    return " or ".join(names_of(permissions))


def _describe_parameters(operation: Operation) -> list[dict[str, Any]]:
    """Return the OpenAPI descriptions of an endpoint's path, query and header parameters.

    A ``name`` in the path must not be ``NAME_PLACEHOLDER``, which means that the name is sent in the query instead.
    """
    parameters = []
    for name in operation.path_parameters:
        schema = operation.validators[name].schema
        if name == "name":
            schema = {**schema, "not": {"const": NAME_PLACEHOLDER}}
        parameters.append({"name": name, "in": "path", "required": True, "schema": schema})
    for name, validator in operation.get_query_parameters().items():
        parameters.append(
            _describe_query_parameter(
                name, validator.schema, is_list=isinstance(validator, Array), is_required=name in operation.required
            )
        )
    if operation.method == "POST":
        # The pattern allows printable ASCII characters other than the space.
        schema = {"type": "string", "minLength": 1, "maxLength": IDEMPOTENCY_KEY_CHARS_MAX, "pattern": "^[!-~]+$"}
        parameters.append({"name": "Idempotency-Key", "in": "header", "required": False, "schema": schema})
    return parameters


IDEMPOTENCY_KEY_CHARS_MAX: Final = 200
"""The maximum length of the ``Idempotency-Key`` header. It leaves room for the item number that a batch appends."""


def _describe_query_parameter(
    name: str, schema: Schema, *, is_list: bool = False, is_required: bool = False
) -> dict[str, Any]:
    parameter = {"name": name, "in": "query", "required": is_required, "schema": schema}
    return {**parameter, "style": "form", "explode": True} if is_list else parameter


def _describe_name_in_query_variant(described: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of an endpoint's description in which ``name`` moves from the path to the query.

    This variant exists because proxies split a path at a slash inside a name.
    """
    (name_parameter,) = [parameter for parameter in described["parameters"] if parameter["name"] == "name"]
    others = [parameter for parameter in described["parameters"] if parameter is not name_parameter]
    # A path has "~" in place of a name that is sent in the query, so the path's schema forbids "~" with a "not" clause.
    # The query needs no such clause.
    schema = {keyword: value for keyword, value in name_parameter["schema"].items() if keyword != "not"}
    return {
        **described,
        "operationId": f"{described['operationId']}_by_query",
        "parameters": [_describe_query_parameter("name", schema, is_required=True), *others],
    }


def _describe_responses(operation: Operation, schemas: SchemaRegistry) -> dict[str, Any]:
    """Return the OpenAPI descriptions of an endpoint's responses, derived from its handler's return type."""
    return_type = get_type_hints(operation.handler)["return"]
    if return_type is type(None):
        return {"204": {"description": "Success."}, "default": ERROR_RESPONSE}
    if return_type is RawContent:
        # Without a schema, a generated client discards the body. This one has no type, because JSON results match too.
        content: dict[str, Any] = {"*/*": {"schema": {}}}
    elif return_type in (EventSubscription, PartStream):
        content = {STREAM_TYPE: {"schema": {"type": "string"}}}
    else:
        content = {JSON_TYPE: {"schema": schemas.build_schema(return_type)}}
    responses: dict[str, Any] = {
        str(status): {"description": "Success.", "content": content} for status in operation.statuses
    }
    return {**responses, "default": ERROR_RESPONSE}


ERROR_RESPONSE: Final = {
    "description": "The request failed. Nothing was changed unless the error states otherwise.",
    "content": {PROBLEM_TYPE: {"schema": {"$ref": "#/components/schemas/Failure"}}},
}
