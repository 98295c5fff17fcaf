"""Tests of values that equal one of the declared type, and of containers that hold more than their JSON form."""

import dataclasses
import json
import pathlib
from collections import UserDict, UserList, UserString
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from ipaddress import IPv4Address, IPv4Interface
from types import MappingProxyType
from typing import Any, TypedDict
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel, Field

from tests.support.json_forms import json_codec
from tq import App, InvalidRequest, JsonCodec, Retry, TaskFailed, sleep, step
from tq.calls.definition import TaskCall
from tq.durable.operations.fingerprints import Fingerprinter
from tq.durable.operations.keys import task_key
from tq.serialization.coercion import encode_coercing
from tq.testing import memory_broker

ID = UUID(int=7)
NOW = datetime(2026, 10, 25, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"), fold=1)


def derive(base, **members):
    """Return a library's subclass of a standard class. It has the same name, as asyncpg's ``UUID`` does."""
    return type(base.__name__, (base,), {"__module__": "library", **members})


LibraryId = derive(UUID)


class Row:
    """A database row that equals a tuple without inheriting from one."""

    def __init__(self, *items):
        self.items = items

    def __getitem__(self, index):
        return self.items[index]

    def __len__(self):
        return len(self.items)

    def __eq__(self, other):
        return self.items == other

    __hash__ = None


class Moment:
    """A wrapper that has the interface of the ``datetime`` that it equals."""

    def utctimetuple(self):
        return NOW.utctimetuple()

    def __getattr__(self, name):
        return getattr(NOW, name)

    def __eq__(self, other):
        return other == NOW

    __hash__ = None


class Named(TypedDict):
    id: UUID


@dataclasses.dataclass(frozen=True)
class Reference:
    id: UUID
    price: Decimal


class Event(BaseModel):
    id: UUID = Field(default_factory=lambda: LibraryId(int=uuid4().int))
    others: frozenset[UUID] = frozenset()


EQUAL_VALUES = [
    (LibraryId(int=7), UUID, ID),
    (LibraryId(int=7), UUID | str | None, ID),
    (derive(datetime)(2026, 10, 25, 2, 30, tzinfo=NOW.tzinfo, fold=1), datetime, NOW),
    (Moment(), datetime, NOW),
    (derive(date)(2026, 1, 2), date, date(2026, 1, 2)),
    (derive(time)(10, 30, tzinfo=UTC), time, time(10, 30, tzinfo=UTC)),
    (derive(timedelta, seconds=0)(hours=-2), timedelta, timedelta(hours=-2)),
    (derive(Decimal)("9.50"), Decimal, Decimal("9.50")),
    (derive(Fraction)(1, 3), Fraction, Fraction(1, 3)),
    (derive(complex)(1, 2), complex, 1 + 2j),
    (derive(pathlib.PosixPath)("/a"), pathlib.Path, pathlib.Path("/a")),
    (derive(IPv4Address)("10.0.0.1"), IPv4Address, IPv4Address("10.0.0.1")),
    (derive(IPv4Interface)("10.0.0.1/8"), IPv4Interface, IPv4Interface("10.0.0.1/8")),
    ([derive(bytes)(b"a"), bytearray(b"b"), memoryview(b"c").cast("c")], list[bytes], [b"a", b"b", b"c"]),
    (UserString("a"), str, "a"),
    (UserList([1]), list[int], [1]),
    (Row(1, LibraryId(int=7)), tuple[int, UUID], (1, ID)),
    (MappingProxyType({"id": LibraryId(int=7)}), Named, {"id": ID}),
    ({"row": UserDict(a=1)}, dict[str, Any], {"row": {"a": 1}}),
    ({derive(str)("a"): 1}, Any, {"a": 1}),
    ({LibraryId(int=7): {LibraryId(int=7)}}, dict[UUID, set[UUID]], {ID: {ID}}),
    (Reference(LibraryId(int=7), 0), Reference, Reference(ID, Decimal(0))),
    (Event(id=ID, others={LibraryId(int=7)}), Event, Event(id=ID, others={ID})),
]


@pytest.mark.parametrize(("value", "hint", "standard"), EQUAL_VALUES, ids=lambda each: type(each).__name__)
def test_equal_value_is_written_like_the_standard_one(value, hint, standard):
    codec = JsonCodec()
    assert encode_coercing(codec, value, hint) == codec.encode(standard, hint)


@pytest.mark.parametrize("store_defaults", [False, True])
def test_generated_default_is_converted_in_a_copy(store_defaults):
    event = Event()
    assert json.loads(encode_coercing(json_codec(store_defaults=store_defaults), event, Event)[1])["id"] == str(
        event.id
    )
    assert (type(event.id), event.model_fields_set) == (LibraryId, set())


@pytest.mark.parametrize(
    ("value", "hint"),
    [
        (derive(timedelta, months=1)(days=30), timedelta),
        ([memoryview(b"abcd").cast("i")], list[bytes]),
        ([derive(bytes, __eq__=lambda _self, _other: False)(b"a")], list[bytes]),
        (derive(datetime)(2026, 1, 2), datetime),
        (derive(datetime)(2026, 1, 2, tzinfo=UTC), date),
        (LibraryId(int=7), str),
        (range(2), list[int]),
    ],
)
def test_value_with_another_meaning_is_rejected(value, hint):
    with pytest.raises(InvalidRequest):
        encode_coercing(JsonCodec(), value, hint)


def test_error_names_the_callers_class_or_the_remaining_problem():
    with pytest.raises(InvalidRequest, match="Row"):
        encode_coercing(JsonCodec(), Row(1), dict)
    with pytest.raises(InvalidRequest) as caught:
        encode_coercing(JsonCodec(), [Row(1), Row("a")], list[tuple[int]])
    assert caught.value.detail["location"] == "[1][0]"


@pytest.mark.parametrize("hint", [UUID, Any, UUID | int, Event])
def test_error_tells_namesakes_apart(hint):
    value = type("UUID", (), {"__module__": "library"})()
    with pytest.raises(InvalidRequest, match=r"library\.UUID"):
        encode_coercing(JsonCodec(), value, hint)


def test_equal_value_passes_through_tasks_and_steps():
    app, seen = App(), []

    @step(name="load")
    def load(id: UUID) -> UUID:
        seen.append(id)
        return LibraryId(int=id.int)

    @app.task
    def child(id: UUID) -> UUID:
        return LibraryId(int=id.int)

    @app.durable_task(retry=Retry(max_attempts=1))
    def parent(id: UUID) -> list[UUID]:
        loaded = [load(LibraryId(int=7)), step(lambda: LibraryId(int=7), key="untyped")()]
        handle = child.submit(LibraryId(int=7))
        sleep(600)
        return [id, *loaded, handle.result()]

    with memory_broker() as broker:
        broker.run(app)
        result = parent.submit(LibraryId(int=7)).result(1_000)
    assert [(type(each), each) for each in result] == [(UUID, ID)] * 4
    assert list(map(type, seen)) == [LibraryId]


def test_step_without_a_result_type_does_not_lose_a_class_with_methods():
    app, rich = App(), derive(UUID, timestamp=lambda _self: 0)

    @app.durable_task(retry=Retry(max_attempts=1))
    def task() -> None:
        step(lambda: rich(int=7), key="untyped")()

    with memory_broker() as broker:
        broker.run(app)
        with pytest.raises(TaskFailed, match="UUID"):
            task.submit().result(60)


def test_repeated_submission_of_an_equal_value_is_a_duplicate():
    app = App()

    @app.task
    def load(id: UUID, retries: int = 0) -> None: ...

    with memory_broker() as broker:
        broker.use(app)
        load.options(idempotency_key="a").submit(ID, retries=0)
        assert load.options(idempotency_key="a").submit(LibraryId(int=7)).outcome == "duplicate"


def test_key_of_an_accepted_model_ignores_the_equal_value():
    class Job(BaseModel):
        id: UUID = Field(default_factory=lambda: UUID(int=next(numbers)))
        window: timedelta = derive(timedelta)(hours=1)

    def child(job: Job) -> None: ...

    numbers, codec = iter(range(100)), JsonCodec()
    call = TaskCall(App(codec=codec).task(child).definition, (Job(),), {})
    fingerprinter = Fingerprinter()
    fingerprinter.add_call(call)
    assert fingerprinter.finish(b"".join).encoded == task_key(call.definition.name, codec.encode(*call.bind())[1])
