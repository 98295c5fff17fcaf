"""Values with sets in every supported position, and a task that passes them to steps.

Run as a script, it continues the step histories on its standard input, and prints the new histories and effects. Its
arguments are the order of insertion (1 or -1) and the number of the call in which the worker crashes.
It also runs on 0.10.0.
"""

import enum
import json
import sys
from collections import OrderedDict, defaultdict, deque
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Any, NamedTuple
from uuid import UUID

import attrs
from pydantic import BaseModel, BeforeValidator, Field, HttpUrl, PlainSerializer, RootModel, create_model
from typing_extensions import TypedDict

from tests.unit.durable.deployment import Deployment
from tq import current, step
from tq.verdicts import Stopped

NUMBERS = (96, 32, 160, 64, 128)  # They collide in a small set, so their order depends on the insertion.
Color = enum.Enum("Color", {f"C{number}": number for number in NUMBERS})


class Tags(BaseModel, frozen=True):
    tags: frozenset[str]


class Account(BaseModel, frozen=True):
    id: int
    name: str

    def __hash__(self) -> int:
        return self.id


class Extra(BaseModel, extra="allow"):
    __pydantic_extra__: dict[str, set[str]]


@dataclass(frozen=True)
class Record:
    tags: frozenset[str]


class Pair(NamedTuple):
    tags: set[str]


class Row(TypedDict):
    tags: set[str]


Outer = make_dataclass("Outer", [("inner", Tags)])
OuterAttrs = attrs.make_class("OuterAttrs", {"inner": attrs.field(type=Tags)})
OuterAttrs.__annotations__ = {"inner": Tags}
Joined = Annotated[
    set[str],
    PlainSerializer(lambda tags: ",".join(tags)),
    BeforeValidator(lambda v: v.split(",") if isinstance(v, str) else v),
]
Descending = Annotated[set[str], PlainSerializer(lambda tags: sorted(tags, reverse=True))]

STABLE_ITEMS = {
    "int": (int, int),
    "float": (float, float),
    "Decimal": (Decimal, Decimal),
    "Fraction": (Fraction, Fraction),
    "UUID": (UUID, lambda n: UUID(int=n)),
    "timedelta": (timedelta, timedelta),
    "datetime": (datetime, lambda n: datetime.fromtimestamp(n, UTC)),
    "tuple of int": (tuple[int, int], lambda n: (n, 1)),
    "own hash": (Account, lambda n: Account(id=n, name=str(n))),
}
SEEDED_ITEMS = {
    "str": (str, str),
    "bytes": (bytes, lambda n: b"%d" % n),
    "enum": (Color, Color),
    "date": (date, date.fromordinal),
    "Path": (Path, lambda n: Path(str(n))),
    "mixed": (int | str | None, lambda n: {32: None, 64: 64}.get(n, str(n))),
    "tuple": (tuple[int, str], lambda n: (1, str(n))),
    "frozenset": (frozenset[str], lambda n: frozenset(f"abc{n}")),
    "model": (Tags, lambda n: Tags(tags=frozenset(f"abc{n}"))),
    "dataclass": (Record, lambda n: Record(frozenset(f"abc{n}"))),
    "time": (time, lambda n: time(microsecond=n)),
    "address": (IPv4Address, IPv4Address),
    "URL": (HttpUrl, lambda n: HttpUrl(f"https://shop.example/{n}")),
}
STABLE = [*STABLE_ITEMS, "sorting serializer"]
"""The values whose keys in 0.10.0 do not depend on the hash seed."""


def build_values(numbers: tuple[int, ...]) -> dict[str, tuple[Any, Any]]:
    """Return each value with its type."""
    tags = {str(number) for number in numbers}
    model = Tags(tags=frozenset(tags))
    fields = {
        name: (set[hint], set(map(make, numbers))) for name, (hint, make) in (STABLE_ITEMS | SEEDED_ITEMS).items()
    }
    fields |= {
        "in list": (list[set[str]], [tags]),
        "in deque": (deque[set[str]], deque([tags])),
        "in dict": (dict[int, set[str]], {1: tags}),
        "in OrderedDict": (OrderedDict[str, set[str]], {"a": tags}),
        "in defaultdict": (defaultdict[str, set[str]], {"a": tags}),
        "in union": (int | set[str] | None, tags),
        "in union of models": (Account | Tags, model),
        "in dataclass": (Record, Record(frozenset(tags))),
        "in named tuple": (Pair, Pair(tags)),
        "in TypedDict": (Row, {"tags": tags}),
        "in extra field": (Extra, Extra(tags=tags)),
        "in root model": (RootModel[set[str]], tags),
        "alias": (Annotated[set[str], Field(serialization_alias="other")], tags),
        "joining serializer": (Joined, tags),
        "sorting serializer": (Descending, tags),
    }
    models = {name: create_model("Order", field=(hint, ...))(field=value) for name, (hint, value) in fields.items()}
    return {name: (type(value), value) for name, value in models.items()} | {
        "plain set": (set[str], tags),
        "untyped model": (Any, model),
        "dict of lists of models": (dict[int, list[Tags]], {1: [model]}),
        "model as key": (dict[Tags, int], {model: 1}),
        "set of models": (set[Tags], fields["model"][1]),
        "model in union": (Account | Tags, model),
        "model in dataclass": (Outer, Outer(model)),
        "model in attrs class": (OuterAttrs, OuterAttrs(model)),
    }


def run_steps(hint: Any, value: Any, rows: list[str], crashing_call: int) -> dict[str, list[str]]:
    """Continue a task that makes the same step call twice. Return its history, and the IDs of the steps that ran."""
    deployment, step_ids, calls = Deployment(), [], []
    deployment.rows = [[0, bytes.fromhex(row)] for row in rows]

    def charge(order: hint) -> None:
        step_ids.append(current().step_id)
        if len(calls) == crashing_call:
            current().cancel(lost=True)
            raise Stopped

    def job() -> None:
        for _ in range(2):
            calls.append(step(charge, name="charge")(value))

    deployment.deploy(job)
    return {"rows": [row.hex() for _time_ms, row in deployment.rows], "ids": step_ids}


if __name__ == "__main__":
    earlier = json.load(sys.stdin)
    direction, crashing_call = map(int, sys.argv[1:])
    runs = {
        name: run_steps(hint, value, earlier.get(name, {}).get("rows", []), crashing_call)
        for name, (hint, value) in build_values(NUMBERS[::direction]).items()
    }
    json.dump(runs, sys.stdout)
