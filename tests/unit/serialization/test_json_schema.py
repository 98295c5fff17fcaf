"""The JSON Schemas from which promise forms are rendered."""

import datetime
import enum
from dataclasses import dataclass, field
from typing import Any, Literal

import pydantic
import pytest

from tq.serialization.json_schema import build_schema


class Size(enum.Enum):
    SMALL = "s"
    LARGE = "l"


@dataclass
class Delivery:
    signature: str
    at: datetime.date | None = None
    parts: list[Delivery] = field(default_factory=list)


TEXT = {"type": "string"}


@pytest.mark.parametrize(
    ("hint", "schema"),
    [
        (bool, {"type": "boolean"}),
        (str | None, {"anyOf": [TEXT, {"type": "null"}]}),
        (Literal["yes", "later"], {"enum": ["yes", "later"]}),
        (Size, {"enum": ["s", "l"]}),
        (list[int], {"type": "array", "items": {"type": "integer"}}),
        (dict[str, int], {"type": "object"}),
        (Any, {}),
        (tuple[int, str], {}),
        (datetime.datetime, {"type": "string", "format": "date-time"}),
    ],
)
def test_schema_of_each_type(hint: Any, schema: dict[str, Any]) -> None:
    assert build_schema(hint) == schema


def test_record_schema_lists_fields_and_allows_recursion() -> None:
    schema = build_schema(Delivery)
    assert schema["required"] == ["signature"]
    assert schema["properties"]["signature"] == TEXT
    assert schema["properties"]["at"]["anyOf"][0] == {"type": "string", "format": "date"}
    assert schema["properties"]["parts"]["items"]["properties"]["parts"]["items"]["properties"]["parts"] == {}


def test_nested_model_requires_only_fields_with_a_single_name() -> None:
    class Decision(pydantic.BaseModel):
        approved: bool
        agent_name: str = pydantic.Field(alias="agentName")
        note: str = ""

    properties = {"approved": {"type": "boolean"}, "agentName": TEXT, "note": TEXT}
    schema = {"type": "object", "properties": properties, "required": ["approved"]}
    assert build_schema(list[Decision])["items"] == schema
    assert build_schema(Decision) == schema | {"required": ["approved", "agentName"]}


class Converting(pydantic.BaseModel):
    approved: bool

    @pydantic.model_validator(mode="before")
    @classmethod
    def from_bool(cls, value: Any) -> Any:
        return {"approved": value} if isinstance(value, bool) else value


class Open(pydantic.BaseModel, extra="allow"):
    approved: bool


@pytest.mark.parametrize("model", [Converting, Open, pydantic.RootModel[bool]])
def test_model_that_accepts_more_than_its_fields_has_no_schema(model: Any) -> None:
    assert build_schema(model) == {}
