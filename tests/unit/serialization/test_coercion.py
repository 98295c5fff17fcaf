"""Values that convert to their declared type without loss are accepted."""

import dataclasses
import enum
import os
from collections import Counter, deque
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from fractions import Fraction
from typing import Any, Literal, NamedTuple, TypedDict

import attrs
import numpy as np
import pandas as pd
import pydantic
import pytest
from django.db.models import TextChoices

from tq import App, InvalidRequest, JsonCodec, current, group, sleep, step
from tq.serialization.coercion import encode_coercing
from tq.testing import memory_broker

CODEC = JsonCodec()
NOON = datetime(2026, 1, 2, 12, 0, 0, 5, UTC)
Status = TextChoices("Status", {"PAID": "paid"})
Invoice = enum.Enum("Invoice", {"PAID": "paid"})
Access = enum.IntFlag("Access", "READ WRITE")


class Level(enum.Enum):
    LOW = 1

    @classmethod
    def _missing_(cls, value):
        return cls.LOW


@dataclasses.dataclass(frozen=True)
class Order:
    status: Status
    total: Decimal = 0


@attrs.frozen
class Tree:
    child: Tree | list[Tree] | Decimal


class Line(NamedTuple):
    total: Decimal


class Row(TypedDict):
    at: datetime


class Run(pydantic.BaseModel, frozen=True):
    at: datetime
    metrics: dict[str, Any] = {}


def nested(value, depth):
    return nested(Tree(value), depth - 1) if depth else value


@pytest.mark.parametrize(
    ("hint", "value", "expected"),
    [
        (Status, "paid", Status.PAID),
        (Access, np.int8(3), Access.READ | Access.WRITE),
        (Literal[Status.PAID], "paid", Status.PAID),
        (Literal["paid"], Status.PAID, "paid"),
        (list[str], [Status.PAID], ["paid"]),
        (Decimal, 10**40, Decimal(10**40)),
        (Fraction | None, np.int64(2), Fraction(2)),
        (Decimal | Status, "paid", Status.PAID),
        (tuple[Decimal | int, Decimal], (1, 1), (1, Decimal(1))),
        (dict[Status, set[Decimal]], {"paid": {1}}, {Status.PAID: {Decimal(1)}}),
        (deque[Line], deque([Line(0)]), deque([Line(Decimal(0))])),
        (Order, Order("paid"), Order(Status.PAID, Decimal(0))),
        (Tree, nested(0, 25), nested(Decimal(0), 25)),
        (datetime, pd.Timestamp(NOON), NOON),
        (
            datetime,
            pd.Timestamp("2026-10-25T01:30Z").tz_convert("Europe/Berlin"),
            datetime.fromisoformat("2026-10-25T02:30+01:00"),
        ),
        (timedelta, pd.Timedelta("-1.5s"), timedelta(seconds=-1.5)),
        (list[Row], pd.DataFrame({"at": [NOON]}).to_dict("records"), [{"at": NOON}]),
        (Run, Run(at=pd.Timestamp(NOON), metrics={"n": np.int64(1)}), Run(at=NOON, metrics={"n": 1})),
        (Any, {np.str_("n"): [np.int64(1), np.True_, np.float32(0.5)]}, {"n": [1, True, 0.5]}),
        (Counter[str], Counter(a=np.int64(1)), Counter(a=1)),
    ],
)
def test_value_is_encoded_like_its_converted_form(hint, value, expected):
    before = repr(value)
    assert encode_coercing(CODEC, value, hint) == CODEC.encode(expected, hint)
    assert repr(value) == before


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Status, "PAID"),
        (Literal[Invoice.PAID], Status.PAID),
        (Level, True),
        (Level, 2),
        (Status | Invoice, "paid"),
        (Decimal, 0.5),
        (Decimal, True),
        (Decimal, "1"),
        (set[Invoice], {"paid", Invoice.PAID}),
        (dict[Invoice, int], {"paid": 1, Invoice.PAID: 2}),
        (datetime, pd.Timestamp("2026-01-02")),
        (datetime, pd.Timestamp(NOON) + pd.Timedelta(1)),
        (timedelta, pd.Timedelta(1)),
        (Any, [pd.Timestamp(NOON)]),
        (Any, np.float32("nan")),
    ],
)
def test_lossy_or_ambiguous_conversion_is_rejected(hint, value):
    with pytest.raises(InvalidRequest):
        encode_coercing(CODEC, value, hint)


def test_value_that_contains_itself_is_rejected():
    value = [np.int64(1)]
    value += [value, value]
    with pytest.raises(InvalidRequest):
        encode_coercing(CODEC, value, Any)


def test_error_locates_the_part_that_cannot_be_converted():
    with pytest.raises(InvalidRequest) as caught:
        encode_coercing(CODEC, [0, 0.1], list[Decimal])
    assert caught.value.detail["location"] == "[1]"


class Salted:
    def __init__(self, salt_bytes):
        self.salt_bytes = salt_bytes

    def encode(self, value, hint):
        content_type, data = CODEC.encode(value, hint)
        return content_type, os.urandom(self.salt_bytes) + data

    def decode(self, data, content_type, hint):
        return CODEC.decode(data[self.salt_bytes :], content_type, hint)


@pytest.mark.parametrize("codec", [CODEC, Salted(0), Salted(8)], ids=["json", "custom", "randomized"])
def test_every_kind_of_call_converts_and_replays(codec):
    app, seen = App(codec=codec), []
    placed, latest, paid = app.signal("placed", Order), app.value("latest", Order), app.promise("paid", Order)
    loaded, exact = Order("paid"), Order(Status.PAID, Decimal(0))

    @app.task
    def ship(order: Order) -> Order:
        seen.append(order)
        return loaded

    @step(name="reserve", undo=ship)
    def reserve(order: Order) -> Order:
        seen.append(exact)
        return order

    @app.durable_task
    def sell() -> str:
        latest.set(loaded)
        placed.send(current().id, loaded)
        ship.submit_many([(loaded,)])
        orders = [reserve(loaded), placed.receive(), *group([ship.task(loaded)]).result(), ship.submit(loaded).result()]
        sleep(3600)
        return repr([*orders, paid.task(key="k").result()])

    with memory_broker() as broker:
        broker.use(app)
        broker.worker(app)
        paid.complete("k", exact)
        paid.complete("k", loaded)
        once = ship.options(idempotency_key="k")
        assert once.submit(exact) == once.submit(loaded)
        assert sell.submit().result(timeout=7200) == repr([exact] * 5)
    assert repr(seen) == repr([exact] * 5)
