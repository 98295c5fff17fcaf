"""The HTML form that completes a promise, built from the JSON Schema of the promise's result.

Users do not need to know JSON: a boolean becomes Yes and No buttons, and an object gets one field for each property.
Any other schema falls back to a JSON text field.
"""

import json
from collections.abc import Mapping, Sequence
from datetime import date, datetime, time
from typing import Any, Final, Literal

import attrs

from tq.client.models import TaskInfo
from tq.errors import InvalidRequest
from tq.model.enums import PROMISE_SCHEMA_HEADER
from tq.web.api.responses import loads

Schema = Mapping[str, Any]
FieldKind = Literal["yes_no", "choice", "integer", "number", "text", "date", "date_time", "time", "json"]
FIELDS_MAX: Final = 50
SCHEMA_CHARS_MAX: Final = 200
UNANSWERED: Final = "unanswered"
"""The ``reason`` of a promise that has not been completed."""
RESULT_FIELD: Final = "answer"
"""The name of the only field if the result is not an object. Otherwise, it is the prefix of the field names."""


@attrs.frozen
class Field:
    """One input of the form.

    Attributes:
        choices: The allowed values, each encoded as JSON.
        is_required: The result must have this property. Otherwise an empty input omits it, so that it gets its default.
        is_nullable: The value may be null. An empty input means that only if the property is required.
    """

    name: str
    label: str
    kind: FieldKind
    choices: Sequence[str] = ()
    is_required: bool = True
    is_nullable: bool = False
    schema: Schema = attrs.field(factory=dict, eq=False)

    @property
    def is_optional(self) -> bool:
        """Whether the input may be empty."""
        return self.is_nullable or not self.is_required

    @property
    def null_name(self) -> str:
        """The name of the checkbox that replaces a default with null."""
        return f"null.{self.name}"

    def parse(self, text: str) -> Any:
        """Convert the submitted text to a JSON value. Raises InvalidRequest if it does not match the field's kind."""
        if self.kind == "text":
            return text
        try:
            if self.kind in _MOMENT_TYPES:
                return _MOMENT_TYPES[self.kind].fromisoformat(text.strip()).isoformat()
            value = loads(text)
        except ValueError, RecursionError:
            raise InvalidRequest.of(self.label or "the result", text, _CONSTRAINTS[self.kind]) from None
        if self.choices:  # The choices are stored as JSON text, which the form submits unchanged.
            is_valid = text in self.choices
        else:
            is_valid = _has_shape(value, self.schema)
        if not is_valid:
            constraint = f"must match the schema {json.dumps(self.schema)[:SCHEMA_CHARS_MAX]}"
            constraint = constraint if self.kind == "json" else _CONSTRAINTS[self.kind]
            raise InvalidRequest.of(self.label or "the result", text, constraint)
        return value


def _has_shape(value: Any, schema: Any) -> bool:
    """Return whether a value has the types and required properties of a schema. Other keywords are not checked."""
    if not isinstance(schema, dict):
        return True
    if isinstance(options := schema.get("anyOf"), list) and not any(_has_shape(value, each) for each in options):
        return False
    if type(value) not in _PYTHON_TYPES.get(str(schema.get("type")), (type(value),)):
        return False
    if isinstance(value, list):
        return all(_has_shape(item, schema.get("items")) for item in value)
    if isinstance(value, dict) and isinstance(properties := schema.get("properties"), dict):
        required = names if isinstance(names := schema.get("required"), list) else []
        return all(str(name) in value for name in required) and all(
            _has_shape(item, properties.get(name)) for name, item in value.items()
        )
    return True


_PYTHON_TYPES: Final[dict[str, tuple[type, ...]]] = {
    "boolean": (bool,),
    "integer": (int,),
    "number": (int, float),
    "string": (str,),
    "array": (list,),
    "object": (dict,),
    "null": (type(None),),
}
_MOMENT_TYPES: Final[dict[str, type[date | time]]] = {"date": date, "date_time": datetime, "time": time}
_CONSTRAINTS: Final = {
    "yes_no": "must be true or false",
    "choice": "must be one of the listed options",
    "integer": "must be an integer",
    "number": "must be a number",
    "date": "must be a date, such as 2030-01-31",
    "date_time": "must be a date and time, such as 2030-01-31T09:00+01:00",
    "time": "must be a time, such as 09:00",
    "json": "must be valid JSON",
}


@attrs.frozen
class PromiseForm:
    """The prompt of a promise, and the inputs for its result."""

    question: str
    fields: Sequence[Field]


def build_form(task: TaskInfo) -> PromiseForm | None:
    """Return the form that completes a promise, or None if the task is not a promise that is waiting for its result.

    The form's text is the ``question`` in the promise's payload. Its fields follow the result's JSON Schema.
    """
    if task.reason != UNANSWERED:
        return None
    try:
        question = json.loads(task.payload or b"{}")["question"]
    except ValueError, RecursionError, KeyError, TypeError:
        question = "Complete this promise"
    text = question if isinstance(question, str) else json.dumps(question, ensure_ascii=False, indent=2)
    return PromiseForm(text, build_fields(get_result_schema(task)))


def get_result_schema(task: TaskInfo) -> Schema:
    """Return the JSON Schema in the promise's header, or an empty schema if the submitter sent something else."""
    try:
        schema = json.loads(task.headers.get(PROMISE_SCHEMA_HEADER, "{}"))
    except ValueError, RecursionError:
        return {}
    return schema if isinstance(schema, dict) else {}


def build_fields(schema: Schema) -> list[Field]:
    """Return one field for each property of an object schema, or a single field for any other schema."""
    properties = schema.get("properties")
    # An object without properties, or with too many for a form, also gets a single field, which takes JSON.
    if schema.get("type") != "object" or not isinstance(properties, dict) or not 0 < len(properties) <= FIELDS_MAX:
        return [_build_field(RESULT_FIELD, "", schema, is_required=True)]
    required = schema.get("required")
    required_names = required if isinstance(required, list) else []
    return [
        _build_field(f"{RESULT_FIELD}.{name}", name, property_schema, is_required=name in required_names)
        for name, property_schema in properties.items()
    ]


def _build_field(name: str, label: str, schema: Any, *, is_required: bool) -> Field:
    """Build the field for one schema. A nullable type (``anyOf`` with null) uses the input of its other alternative."""
    schema = schema if isinstance(schema, dict) else {}
    alternatives = schema.get("anyOf")
    is_nullable = isinstance(alternatives, list) and {"type": "null"} in alternatives
    if is_nullable and len(alternatives) == 2:
        schema = next(
            (
                alternative
                for alternative in alternatives
                if alternative != {"type": "null"} and isinstance(alternative, dict)
            ),
            {},
        )
    choices = schema.get("enum")
    encoded_choices = (
        [json.dumps(choice, ensure_ascii=False) for choice in choices] if isinstance(choices, list) else []
    )
    kind: FieldKind = (
        "choice"
        if encoded_choices
        else _KINDS_BY_SCHEMA.get((str(schema.get("type")), str(schema.get("format", ""))), "json")
    )
    return Field(name, label, kind, encoded_choices, is_required=is_required, is_nullable=is_nullable, schema=schema)


_KINDS_BY_SCHEMA: Final[dict[tuple[str, str], FieldKind]] = {
    ("boolean", ""): "yes_no",
    ("integer", ""): "integer",
    ("number", ""): "number",
    ("string", ""): "text",
    ("string", "date"): "date",
    ("string", "date-time"): "date_time",
    ("string", "time"): "time",
}


def parse_form(fields: Sequence[Field], form: Mapping[str, Sequence[str]]) -> Any:
    """Convert a submitted form to the promise's result. Raises InvalidRequest if a value is missing or invalid.

    The result is an object with one property for each field's label. A form for any other type has a single field with
    an empty label, whose value is the result.
    """
    values: dict[str, Any] = {}
    for field in fields:
        text = form.get(field.name, [""])[0].replace("\r\n", "\n")
        if text and field.null_name in form:
            raise InvalidRequest(f'{field.label} has both a value and "No value". Clear one of them')
        if text == "" and field.is_optional:
            if field.is_required or (field.is_nullable and field.null_name in form):
                values[field.label] = None
        elif text == "" and field.kind != "text":
            raise InvalidRequest(
                f"{field.label or 'the result'} is required. Enter a value", detail={"field": field.label}
            )
        else:
            values[field.label] = field.parse(text)
    return values.get("") if fields[0].name == RESULT_FIELD else values
