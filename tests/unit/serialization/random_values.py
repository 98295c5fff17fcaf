"""Seeded random models and dataclasses, some of whose fields do not have their declared types."""

import dataclasses
import enum
import math
import random
from collections import OrderedDict, deque
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from typing import Annotated, Any, Literal
from uuid import UUID

from pydantic import (
    AfterValidator,
    BaseModel,
    Field,
    PlainSerializer,
    PrivateAttr,
    SecretStr,
    SerializeAsAny,
    WrapValidator,
    create_model,
)


class Level(enum.StrEnum):
    LOW = "low"


class Text(str):
    __slots__ = ()


class Cat(BaseModel, frozen=True):
    kind: Literal["cat"] = "cat"
    lives: int = 9


class Dog(BaseModel, frozen=True):
    kind: Literal["dog"] = "dog"
    lives: int = 1


class Animal(BaseModel):
    name: str = ""


class Tracked(Animal):
    chip: int = Field(default_factory=lambda: 7)


class Cached(BaseModel):
    _hits: int = PrivateAttr(0)

    def hit(self):
        self._hits += 1
        return self


NOW = datetime(2026, 1, 2, 3, tzinfo=UTC)
ATOMS = [
    (int, [0, 1, True, 1000, 10**30]),
    (bool, [True, False]),
    (float, [0.0, -0.0, 1, 1.5, 1e-7, 1e16, 1e22, math.nan, math.inf]),
    (str, ["", "low", 'é\n\x7f"\u2028', "long" * 30, Text("a"), "\udcff"]),
    (bytes, [b"a", b"\xff"]),
    (Decimal, [Decimal("1.0"), Decimal("1.00"), Decimal("-0"), Decimal("1E+3")]),
    (UUID, [UUID(int=1)]),
    (date, [NOW.date()]),
    (datetime, [NOW, NOW.replace(tzinfo=None), NOW.astimezone(timezone(timedelta(hours=1, seconds=1)))]),
    (timedelta, [timedelta(1), timedelta.max]),
    (Level, [Level.LOW]),
    (Literal["a", "b"], ["a", "b"]),
    (Literal["only"], ["only"]),
    (Any, [None, {"a": [1, 1.0, True]}, (1,), {1: 2}, OrderedDict(b=1, a=2), Cat()]),
    (Cat | Dog, [Cat(), Dog(), Dog(kind="dog"), Dog(lives=9)]),
    (Animal, [Animal(), Animal(name="a"), Tracked()]),
    (Cached, [Cached(), Cached().hit()]),
]
MODEL_ATOMS = [
    (Annotated[int, Field(gt=0)], [0, 1]),
    (Annotated[str, AfterValidator(str.lower)], ["a", "A"]),
    (Annotated[float, AfterValidator(abs)], [0.0, -0.0]),
    (Annotated[Decimal, AfterValidator(Decimal.normalize)], [Decimal(1), Decimal("1.0")]),
    (Annotated[datetime, AfterValidator(lambda at: at.astimezone(UTC))], [NOW, NOW.astimezone(timezone.max)]),
    (Annotated[dict[str, int], AfterValidator(lambda each: dict(sorted(each.items())))], [{"a": 1}, {"b": 1, "a": 1}]),
    (Annotated[int, PlainSerializer(lambda number: number % 5)], [1, 6]),
    (Annotated[Cat | Dog, Field(discriminator="kind")], [Cat(), Dog()]),
    (Annotated[SerializeAsAny[Animal], WrapValidator(lambda data, _: Tracked.model_validate(data))], [Tracked()]),
    (SecretStr, [SecretStr("a")]),
    (frozenset[Cat], [frozenset({Cat()})]),
]
STRAYS = [None, 1, 1.0, True, "1", Level.LOW, [], NOW]


def random_case(seed):
    """Return a type hint and some values for it."""
    rng = random.Random(seed)
    hint, make = _random_class(rng, 2, is_model=rng.random() < 0.6)
    if rng.random() < 0.25:
        other, make_other = _random_class(rng, 1, is_model=rng.random() < 0.5)
        return other | hint, [each() for each in (make, make_other) * 3]
    return hint, [make() for _ in range(6)]


def random_bulk_case(seed, is_accepted):
    """Return a type hint and some long collections for it. At most one item fails ``is_accepted(item, hint)``."""
    rng = random.Random(seed)
    in_model = rng.random() < 0.4
    hint, make = _random_type(rng, 2, in_model) if rng.random() < 0.5 else _random_class(rng, 1, is_model=True)
    if rng.random() < 0.3:
        other, make_other = _random_type(rng, 1, in_model)
        hint, make = tuple[hint, other], lambda make=make: (make(), make_other())
    if in_model:
        holder = create_model("Holder", items=(list[hint], ...))
        outer, wrap = holder, lambda items: holder.model_construct(items=items)
    elif rng.random() < 0.3:
        outer = wrap = dataclasses.make_dataclass("Holder", [("items", list[hint])])
    else:
        outer, wrap = list[hint], list
    items = [make() for _ in range(8)]
    good = [item for item in items if is_accepted(wrap([item]), outer)]
    return outer, [wrap([*(rng.choices(good, k=17) if good else []), last]) for last in items[:3]]


def _random_type(rng, depth, in_model):
    """Return a type hint, and a function that makes a value for it."""
    choice = rng.randrange(12) if depth else 0
    if choice < 5:
        hint, values = rng.choice(ATOMS + MODEL_ATOMS * in_model)
        return hint, lambda: rng.choice(STRAYS if rng.random() < 0.05 else values)
    if choice < 7:
        return _random_class(rng, depth - 1, is_model=rng.random() < (0.8 if in_model else 0.2))
    hint, make = _random_type(rng, depth - 1, in_model)
    return [
        (list[hint], lambda: [make() for _ in range(rng.randrange(3))]),
        (hint | None, lambda: rng.choice([None, make()])),
        (dict[str, hint], lambda: {key: make() for key in "ba"[: rng.randrange(3)]}),
        (tuple[hint, ...], lambda: rng.choice([tuple, list])([make()])),
        (deque[hint], lambda: deque([make()])),
    ][choice - 7]


def _random_class(rng, depth, is_model):
    name = f"Class{rng.randrange(10**6)}"
    types = {field: _random_type(rng, depth, is_model) for field in "abc"[: rng.randint(1, 3)]}
    if not is_model:
        cls = dataclasses.make_dataclass(name, [(field, hint) for field, (hint, _) in types.items()])
        return cls, lambda: cls(*(make() for _, make in types.values()))
    fields, optional = {}, set()
    for field, (hint, make) in types.items():
        default = make()
        options = rng.choice([{}, {}, {"default": default}, {"default_factory": lambda default=default: default}])
        optional |= {field} if options else set()
        extra = rng.choice([{}] * 6 + [{"alias": field * 2}, {"serialization_alias": field * 2}, {"exclude": True}])
        fields[field] = hint, Field(**options, **extra)
    allows_extra = rng.random() < 0.2
    cls = create_model(name, __config__={"extra": "allow" if allows_extra else "ignore"}, **fields)

    def make_model():
        values = {field: make() for field, (_, make) in types.items() if field not in optional or rng.random() < 0.5}
        return cls.model_construct(**values, **({"other": rng.choice(STRAYS)} if allows_extra else {}))

    return cls, make_model
