"""Each type that applications commonly declare either round-trips exactly or is rejected at declaration.

Each row has a type and values of it. A value is sent as an argument through one codec and returned as a result through
another. It must keep its value and class at every level.
"""

import abc
import collections
import dataclasses
import datetime as dt
import decimal
import enum
import fractions
import ipaddress
import os
import typing
import uuid
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path, PurePosixPath
from typing import Any, Generic, Literal, NamedTuple, NewType, NotRequired, TypeAliasType, TypedDict, TypeVar
from zoneinfo import ZoneInfo

import attrs
import pydantic
import pytest

from tests.unit.app import shapes
from tq import App
from tq.app.invoke import make_handler
from tq.calls.definition import BadResult, Definition
from tq.errors import ConfigError, InvalidRequest
from tq.serialization.codecs import JsonCodec
from tq.worker.context import Context

BERLIN = ZoneInfo("Europe/Berlin")
ID = uuid.UUID(int=5)
T = TypeVar("T")


class Text(enum.StrEnum):
    A = "a"
    B = "b"


class Choices(str, enum.Enum):  # noqa: UP042
    """Modelled on Django's choices."""

    NEW = "new"


class Number(enum.IntEnum):
    ONE = 1


class Odd(enum.Enum):
    PAIR = (1, 2)
    DAY = dt.date(2026, 1, 1)
    NOTHING = None
    WORD = "PAIRS"


class May(enum.Flag):
    READ = 1
    WRITE = 2


@dataclasses.dataclass
class Plain:
    x: int
    day: dt.date = dt.date(2026, 1, 1)
    _inner: list[int] = dataclasses.field(default_factory=list)


@dataclasses.dataclass
class More(Plain):
    kinds: set[Text] = dataclasses.field(default_factory=set)


@dataclasses.dataclass
class Other:
    x: int


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Slots:
    a: int
    b: decimal.Decimal | None = None


@dataclasses.dataclass
class Counted:
    rows: list[int]
    total: int = dataclasses.field(init=False, default=0)


@dataclasses.dataclass
class Tree:
    value: int
    children: list[Tree] = dataclasses.field(default_factory=list)
    by_name: dict[str, Tree] = dataclasses.field(default_factory=dict)


@attrs.define
class Node:
    _value: int
    next: Node | None = None
    seen: bool = attrs.field(init=False, default=False)


@dataclasses.dataclass
class Scaled:
    a: int
    factor: dataclasses.InitVar[int] = 2
    log: typing.ClassVar[Callable[[], int]] = dict  # This is not a field.
    parent: typing.Self | None = None


@dataclasses.dataclass
class Unkept:
    a: int
    factor: dataclasses.InitVar[int]


@dataclasses.dataclass
class Shape(abc.ABC):
    @abc.abstractmethod
    def area(self) -> int: ...


@dataclasses.dataclass
class Page(Generic[T]):
    rows: list[T]
    first: T | None = None


@dataclasses.dataclass
class Items(Page[Plain]):
    number: int = 1


@dataclasses.dataclass
class Labelled(Page[int], Generic[T]):
    """Uses one type variable name for two types."""

    label: T | None = None


class Row(TypedDict):
    day: dt.date
    tags: NotRequired[set[str]]


class Found(TypedDict, Generic[T]):
    it: T


class Point(NamedTuple):
    x: int
    at: dt.date | None = None


Untyped = collections.namedtuple("Untyped", "x y")
UserId = NewType("UserId", uuid.UUID)
Json = dict[str, "Json"] | list["Json"] | str | int | None
Nested = TypeAliasType("Nested", list["Nested"] | int)


@dataclasses.dataclass
class Document:
    body: Json


class Line(pydantic.BaseModel):
    url: pydantic.HttpUrl
    count: int = pydantic.Field(1, alias="Count")


class Blob(pydantic.BaseModel):
    data: bytes


class Cart(pydantic.BaseModel):
    id: uuid.UUID
    lines: list[Line] = []
    made: dt.datetime = pydantic.Field(default_factory=lambda: dt.datetime.now(dt.UTC))


@dataclasses.dataclass
class Holder:
    cart: Cart


def counted() -> Counted:
    value = Counted([1, 2])
    value.total = 3
    return value


def seen() -> Node:
    value = Node(1, Node(2))
    value.seen = True
    return value


def tree() -> Tree:
    return Tree(1, [Tree(2, [Tree(3)])], {"a": Tree(4)})


CARRIED: list[tuple[Any, list[Any]]] = [
    # Enumerations
    (Text, [Text.A]),
    (Choices, [Choices.NEW]),
    (Number, [Number.ONE]),
    (Odd, list(Odd)),
    (May, [May.READ, May.READ | May.WRITE, May(0)]),
    (dict[Text, int], [{Text.A: 1}]),
    (dict[Number, Text], [{Number.ONE: Text.B}]),
    # Numbers
    (int, [2**64, -(10**4000)]),
    (decimal.Decimal, [decimal.Decimal(text) for text in ("1.10", "-0", "1E+5", "NaN", "sNaN", "-Infinity")]),
    (fractions.Fraction, [fractions.Fraction(1, 3)]),
    (complex, [1 + 2j, complex(-0.0, 1), complex("nan")]),
    (float, [-0.0, 1e308]),
    # Time
    (dt.date, [dt.date(1, 1, 1)]),
    (dt.time, [dt.time(2, 30, fold=1), dt.time(2, 30, tzinfo=dt.UTC)]),
    (
        dt.timedelta,
        [dt.timedelta(microseconds=-1), dt.timedelta.max, dt.timedelta.min, dt.timedelta(days=10**8, microseconds=1)],
    ),
    # Types that are written as strings
    (uuid.UUID, [ID]),
    (Path, [Path("a/b")]),
    (PurePosixPath, [PurePosixPath("/a")]),
    (os.PathLike[str], [Path("a")]),
    (bytearray, [bytearray(b"a")]),
    (ipaddress.IPv4Address, [ipaddress.ip_address("10.0.0.1")]),
    (ipaddress.IPv6Network, [ipaddress.ip_network("::/8")]),
    (UserId, [ID]),
    (typing.Annotated[uuid.UUID, ["unhashable"]], [ID]),
    # Containers
    (set[str], [{"b", "a"}, set()]),
    (frozenset[tuple[int, str]], [frozenset({(1, "a")})]),
    (set, [{1, "a", None}]),
    (dict, [{1: "a"}, {"a": [1]}]),
    (dict[int, str], [{1: "a", 0: "b"}, {}]),
    (dict[uuid.UUID, int], [{ID: 1}]),
    (dict[dt.date, int], [{dt.date(2026, 1, 1): 1}]),
    (dict[tuple[int, int], Plain], [{(1, 2): Plain(1)}]),
    (dict[int | str, int], [{1: 1, "1": 2}, {"1": 2}]),
    (collections.Counter[str], [collections.Counter("ab")]),
    (collections.deque[int], [collections.deque([1])]),
    (list[bytes], [[b"\xff"]]),
    (Literal[b"a", "a", 1], [b"a", "a", 1]),
    (Literal[Text.A, "b"], [Text.A, "b"]),
    # Unions, including ambiguous ones
    (int | float, [1, 1.0]),
    (float | int, [1, 1.0]),
    (str | uuid.UUID, [str(ID), ID]),
    (uuid.UUID | str, [str(ID), ID]),
    (str | Text, ["a", Text.A]),
    (Text | str, ["a", Text.A]),
    (int | Number, [1, Number.ONE]),
    (Plain | Other, [Plain(1), Other(1)]),
    (Other | Plain, [Plain(1), Other(1)]),
    (Plain | More, [Plain(1), More(1)]),
    (Text | Plain, [Text.A]),
    (set[int] | frozenset[int], [{1}, frozenset({1})]),
    (dict[str, int] | Other, [{"x": 1}, Other(1), {"tq:Other": 1}]),
    (dt.datetime | dt.date | None, [dt.date(2026, 1, 1), dt.datetime(2026, 1, 1, tzinfo=dt.UTC), None]),
    (list[int] | list[Other], [[1], [Other(1)], []]),
    (bytes | str, ["YQ==", "a"]),
    (set[int] | list[int], [{1}, [1]]),
    (dt.timedelta | float, [1.0, dt.timedelta(seconds=1)]),
    # Classes
    (Plain, [Plain(1), Plain(2, dt.date(2027, 1, 1), [1])]),
    (More, [More(1, kinds={Text.A, Text.B})]),
    (Slots, [Slots(a=1, b=decimal.Decimal(1))]),
    (Counted, [Counted([]), counted()]),
    (Node, [Node(1, Node(2)), seen()]),
    (Scaled, [Scaled(1, parent=Scaled(2, 5))]),
    (Tree, [tree()]),
    (list[Tree], [[tree()]]),
    (Page[int], [Page([1], 2)]),
    (Page[Other], [Page([Other(1)], Other(2))]),
    (Page, [Page([1, "a"])]),
    (Items, [Items([Plain(1)])]),
    (Labelled[Text], [Labelled([1], 1, Text.A)]),
    (Row, [{"day": dt.date(2026, 1, 1)}, {"day": dt.date(2026, 1, 1), "tags": {"a"}}]),
    (Found[uuid.UUID], [{"it": ID}]),
    (Point, [Point(1), Point(1, dt.date(2026, 1, 1))]),
    (Untyped, [Untyped(1, "a")]),
    ("Json", [{"a": [1, {"b": None}]}, []]),
    (Json, ["a"]),
    (Document, [Document([{"a": []}])]),
    (Nested, [[1, [2, []]]]),
    (Cart, [Cart(id=ID), Cart(id=ID, lines=[Line(url="https://a.example/", Count=3)])]),
    (Holder, [Holder(Cart(id=ID))]),
    (list[Cart] | None, [[Cart(id=ID)], None]),
]


def same(one: Any, other: Any) -> bool:
    """Compare more strictly than ``==``: classes must match at every level, and NaN equals itself."""
    if type(one) is not type(other):
        return False
    match one:
        case list() | tuple() | collections.deque():
            return len(one) == len(other) and all(map(same, one, other, strict=False))
        case dict():
            return (
                all(map(same, one, other, strict=False))
                and len(one) == len(other)
                and all(map(same, one.values(), other.values(), strict=False))
            )
        case set() | frozenset():
            return one == other and {*map(type, one)} == {*map(type, other)}
        case decimal.Decimal() | float() | complex() | dt.time():
            return repr(one) == repr(other)
        case dt.datetime():
            return one.timestamp() == other.timestamp() and one.replace(tzinfo=None, fold=0) == other.replace(
                tzinfo=None, fold=0
            )
    if dataclasses.is_dataclass(one) or attrs.has(type(one)) or isinstance(one, pydantic.BaseModel):
        names = (
            type(one).model_fields if isinstance(one, pydantic.BaseModel) else [field.name for field in _fields(one)]
        )
        return all(same(getattr(one, name), getattr(other, name)) for name in names)
    return bool(one == other)


def _fields(value: Any) -> Any:
    return attrs.fields(type(value)) if attrs.has(type(value)) else dataclasses.fields(value)


def echo_of(hint: Any) -> Definition:
    def echo(value, other=0):  # type: ignore[no-untyped-def]
        assert same(value, SENT[0]), f"the function was given {value!r}"
        return value

    echo.__annotations__ = {"value": hint, "return": hint}
    return Definition("echo", echo, JsonCodec())


SENT: list[Any] = []
CONTEXT = Context(b"i" * 16, "echo", "q", 1, 0, 5, None, {})


def travel(hint: Any, value: Any) -> Any:
    """Send a value as an argument and back as a result, with a separate codec on each side."""
    SENT[:] = [value]
    submitter, worker = echo_of(hint), echo_of(hint)
    worker.check_declared()
    _, payload = submitter.encode_call((value,), {})
    return submitter.decode_result(*reversed(make_handler(worker)(payload, CONTEXT) or ("", b"")))


@pytest.mark.parametrize(("hint", "values"), CARRIED, ids=[str(hint)[:70] for hint, _values in CARRIED])
def test_values_round_trip_exactly(hint: Any, values: list[Any]) -> None:
    for value in values:
        back = travel(hint, value)
        assert same(back, value), f"{value!r} came back as {back!r}"


@pytest.mark.parametrize("fold", [0, 1])
@pytest.mark.parametrize(
    "day", [dt.date(2026, 10, 25), dt.date(2026, 3, 29), dt.date(2026, 6, 1), dt.date(1890, 1, 1)], ids=str
)
def test_datetime_during_a_dst_change_round_trips(day: dt.date, fold: int) -> None:
    """It keeps its instant and its wall-clock time, with a fixed offset."""
    moment = dt.datetime.combine(day, dt.time(2, 30, fold=fold), BERLIN)
    for hint, value in (
        (dt.datetime, moment),
        (dt.datetime | None, moment),
        (list[dt.datetime], [moment]),
        (dict[dt.datetime, int], {moment: 1}),
        (set[dt.datetime], {moment}),
        (Page[dt.datetime], Page([moment], moment)),
    ):
        worker = echo_of(hint)
        plain = worker.encode_call((value,), {})[1]
        decoded = worker.codec.decode(plain, "", worker.hints)["value"]
        back = (
            decoded.first
            if isinstance(decoded, Page)
            else next(iter(decoded))
            if isinstance(decoded, (list, dict, set))
            else decoded
        )
        assert same(back, moment)
        assert back.utcoffset() == moment.utcoffset()


REFUSED: list[tuple[Any, str]] = [
    (type[int], "function's name"),
    (Callable[[], int], "function's name"),
    (Iterator[int], "`list`"),
    (collections.defaultdict[str, int], "`dict`"),
    (dt.tzinfo, "`str`"),
    (App, "send an ID"),
    (list[App], "App cannot be serialized"),
    (Unkept, "does not store its InitVar 'factor'"),
    (Page[App], r"\.rows: the type App"),
    (Other | App, "the type App"),
    (enum.Enum, r"concrete classes.*A \| B"),
    (pydantic.BaseModel, "concrete classes"),
    (Shape, "concrete classes"),
]


@pytest.mark.parametrize(("hint", "instead"), REFUSED, ids=lambda part: str(part)[:50])
def test_unserializable_type_is_rejected_at_declaration(hint: Any, instead: str) -> None:
    def task(amount): ...  # type: ignore[no-untyped-def]

    task.__annotations__ = {"amount": hint}
    with pytest.raises(ConfigError, match=rf"argument 'amount'.*{instead}"):
        App().task(task)
    task.__annotations__ = {"return": hint}
    with pytest.raises(ConfigError, match=rf"the result.*{instead}"):
        App().task(task)
    task.__annotations__ = {"amount": hint}
    task.__defaults__ = (None,)
    App().task(task)  # A parameter with a default may never be sent.


def test_type_checking_only_name_is_rejected() -> None:
    with pytest.raises(ConfigError, match=r"argument 'b': the type Hidden cannot be found .*TYPE_CHECKING"):
        App().task(shapes.hidden)


def later(order: Later, orders: list[Later]) -> Later:
    return orders[0]


def test_class_can_be_defined_after_the_task() -> None:
    """The class does not exist yet when the task is declared."""
    names = {name: value for name, value in globals().items() if name != "Later"}
    here = type(later)(later.__code__, names, "later")
    here.__annotations__ = later.__annotations__
    app = App()
    task = app.task(here)
    names["Later"] = Later
    assert (
        task.definition.encode_call((Later(1),), {"orders": [Later(2)]})[1] == b'{"order":{"x":1},"orders":[{"x":2}]}'
    )
    _ = app.handlers


@dataclasses.dataclass
class Later:
    x: int


def test_local_recursive_class_round_trips() -> None:
    @dataclasses.dataclass
    class Local:
        x: int
        parts: list[Local] = dataclasses.field(default_factory=list)

    assert same(travel(Local, Local(1, [Local(2)])), Local(1, [Local(2)]))


VALUES: list[tuple[Any, Any, str]] = [
    (int, 10**5000, "too many digits"),
    (list[int], [1, 10**5000], r"\[1\]: .*too many digits"),
    (str, "\udce9", "unpaired surrogate"),
    (Any, {"a": ["\udce9"]}, r"\.a\[0\]: .*unpaired surrogate"),
    (float, float("nan"), "JSON cannot represent nan"),
    (dt.datetime, dt.datetime(2026, 1, 1), "has no time zone"),
    (dt.time, dt.time(9, tzinfo=BERLIN), "depends on the date"),
    (Plain, More(1), "a More would be deserialized as a Plain"),
    (Blob, Blob(data=b"\xff"), "ser_json_bytes.*val_json_bytes"),
    (Path, Path(os.fsdecode(b"\xe9")), "unpaired surrogate"),
]


@pytest.mark.parametrize(("hint", "value", "expected_text"), VALUES, ids=lambda part: type(part).__name__)
def test_unserializable_value_is_rejected(hint: Any, value: Any, expected_text: str) -> None:
    """An argument is rejected by name, and a result fails the task permanently."""

    def takes(other, value):  # type: ignore[no-untyped-def]
        pass

    def returns():  # type: ignore[no-untyped-def]
        return value

    takes.__annotations__ = {"value": hint, "other": int}
    with pytest.raises(InvalidRequest, match=rf"^argument 'value'.*{expected_text}"):
        Definition("task", takes, JsonCodec()).encode_call((1, value), {})
    returns.__annotations__ = {"return": hint}
    with pytest.raises(BadResult, match=rf"invalid result.*{expected_text}"):
        make_handler(Definition("task", returns, JsonCodec()))(b"", CONTEXT)


def test_equal_sets_give_equal_bytes() -> None:
    """Otherwise a resubmission with the same idempotency key would conflict."""
    codec = JsonCodec()
    assert codec.encode({"bb", "a", "c"}, set[str])[1] == b'["a","bb","c"]'
    assert codec.encode({1, "a"}, set)[1] == codec.encode({"a", 1}, set)[1]


def test_unpacked_args_and_kwargs_are_typed() -> None:
    class Options(TypedDict, total=False):
        size: int
        kinds: set[Text]

    def task(*parts: int, **options: typing.Unpack[Options]) -> list[int]:
        return [*parts, options["size"], len(options["kinds"])]

    task.__annotations__["options"] = typing.Unpack[Options]
    definition = Definition("task", task, JsonCodec())
    payload = definition.encode_call((1, 2), {"size": 3, "kinds": {Text.A}})[1]
    assert payload == b'{"parts":[1,2],"options":{"size":3,"kinds":["a"]}}'
    assert make_handler(definition)(payload, CONTEXT)[1] == b"[1,2,3,1]"


def test_abstract_types_accept_concrete_values() -> None:
    assert isinstance(
        JsonCodec().decode(*reversed(JsonCodec().encode({1: 2}, Mapping[int, int])), Mapping[int, int]), dict
    )
