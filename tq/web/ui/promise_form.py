"""A form for who answers a question, made from the JSON Schema that the question has with it.

What people know of JSON is not asked of them: a yes or no is two buttons, an object has a field for each of its
members. Whatever this does not know is a field for JSON.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any, Final, Literal

import attrs

from tq.client.models import TaskInfo
from tq.errors import InvalidRequest
from tq.model.enums import PROMISE_SCHEMA_HEADER
from tq.web.api.responses import loads

Schema = Mapping[str, Any]
FieldKind = Literal["yes_no", "choice", "integer", "number", "text", "date", "json"]
FIELDS_MAX: Final = 50
UNANSWERED: Final = "unanswered"
"""Reason of a promise that waits."""
RESULT_FIELD: Final = "answer"
"""Name of the field for an answer that is no object."""


@attrs.frozen
class Field:
    """choices: texts of JSON. may_be_left_out: an empty one is null, or is not there."""

    name: str
    label: str
    kind: FieldKind
    choices: Sequence[str] = ()
    is_optional: bool = False
    is_nullable: bool = False

    def parse(self, text: str) -> Any:
        """Raises InvalidRequest."""
        if self.kind in ("text", "date"):
            return text
        try:
            value = loads(text)
        except (ValueError, RecursionError):
            raise InvalidRequest.of(self.label or "the result", text, _CONSTRAINTS[self.kind]) from None
        fits = text in self.choices if self.choices else self.kind == "json" or type(value) in _PYTHON_TYPES[self.kind]
        if not fits:
            raise InvalidRequest.of(self.label or "the result", text, _CONSTRAINTS[self.kind])
        return value


_PYTHON_TYPES: Final[dict[str, tuple[type, ...]]] = {"yes_no": (bool,), "integer": (int,), "number": (int, float)}
_CONSTRAINTS: Final = {
    "yes_no": "must be true or false", "choice": "must be one of the listed options", "integer": "must be an integer",
    "number": "must be a number", "json": "must be valid JSON",
}  # fmt: skip


@attrs.frozen
class PromiseForm:
    question: str
    fields: Sequence[Field]


def build_form(task: TaskInfo) -> PromiseForm | None:
    """None: it is no question, or is answered."""
    if task.reason != UNANSWERED:
        return None
    try:
        question = json.loads(task.payload or b"{}")["question"]
    except (ValueError, RecursionError, KeyError, TypeError):
        question = "Complete this promise"
    text = question if isinstance(question, str) else json.dumps(question, ensure_ascii=False, indent=2)
    return PromiseForm(text, build_fields(get_result_schema(task)))


def get_result_schema(task: TaskInfo) -> Schema:
    """Of what somebody has submitted: it may be anything."""
    try:
        found = json.loads(task.headers.get(PROMISE_SCHEMA_HEADER, "{}"))
    except (ValueError, RecursionError):
        return {}
    return found if isinstance(found, dict) else {}


def build_fields(schema: Schema) -> list[Field]:
    """One, or one for each member of an object."""
    members = schema.get("properties")
    if schema.get("type") != "object" or not isinstance(members, dict) or not 0 < len(members) <= FIELDS_MAX:
        return [_build_field(RESULT_FIELD, "", schema, is_required=True)]
    required = schema.get("required")
    needed = required if isinstance(required, list) else []
    return [
        _build_field(f"{RESULT_FIELD}.{name}", name, part, is_required=name in needed) for name, part in members.items()
    ]


def _build_field(name: str, label: str, schema: Any, *, is_required: bool) -> Field:
    schema = schema if isinstance(schema, dict) else {}
    parts = schema.get("anyOf")
    may_be_null = isinstance(parts, list) and {"type": "null"} in parts
    if may_be_null and len(parts) == 2:
        schema = next((part for part in parts if part != {"type": "null"} and isinstance(part, dict)), {})
    choices = schema.get("enum")
    texts = [json.dumps(choice, ensure_ascii=False) for choice in choices] if isinstance(choices, list) else []
    kind: FieldKind = (
        "choice" if texts else _KINDS_BY_SCHEMA.get((str(schema.get("type")), str(schema.get("format", ""))), "json")
    )
    return Field(name, label, kind, texts, not is_required or may_be_null, may_be_null)


_KINDS_BY_SCHEMA: Final[dict[tuple[str, str], FieldKind]] = {
    ("boolean", ""): "yes_no",
    ("integer", ""): "integer",
    ("number", ""): "number",
    ("string", ""): "text",
    ("string", "date"): "date",
    ("string", "date-time"): "text",
    ("string", "time"): "text",
}


def parse_form(fields: Sequence[Field], form: Mapping[str, Sequence[str]]) -> Any:
    """The answer, as JSON has it. Raises InvalidRequest."""
    found: dict[str, Any] = {}
    for field in fields:
        text = form.get(field.name, [""])[0].replace("\r\n", "\n")
        if text == "" and field.is_optional:
            if field.is_nullable:
                found[field.label] = None
        elif text == "" and field.kind != "text":
            raise InvalidRequest(
                f"{field.label or 'the result'} is required. Enter a value", detail={"field": field.label}
            )
        else:
            found[field.label] = field.parse(text)
    return found.get("") if fields[0].name == RESULT_FIELD else found
