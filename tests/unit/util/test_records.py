"""A class from ``tq.util.records`` behaves like the same class from attrs, whichever use of it comes first."""

from __future__ import annotations

import copy
import inspect
import subprocess
import sys
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property
from threading import Barrier
from typing import Any, ClassVar, get_type_hints

import attrs
import pytest

import tq
from tq.util import records


def declare(decorator: Any) -> Any:
    @decorator
    class Base:
        KIND: ClassVar[str] = "order"
        id: int

    @decorator
    class Order(Base):
        items: tuple[str, ...] = attrs.field(factory=tuple, converter=tuple)
        secret: str = attrs.field(default="", repr=False, kw_only=True)

    return Order


def unpickle(cls: Any) -> str:
    order = cls.__new__(cls)
    order.__setstate__({"id": 1, "items": ("a",), "secret": ""})
    return repr(order)


def subclass(cls: Any) -> str:
    class Special(cls):
        def __init__(self) -> None:
            super().__init__(7)

    return repr(Special())


def assign(cls: Any) -> Any:
    order = cls(1)
    order.items = ["a"]
    return order.items


USES: dict[str, Callable[[Any], object]] = {
    "repr": lambda cls: repr(cls(1, ["a"], secret="s")),
    "missing argument": lambda cls: cls(),
    "equality": lambda cls: (cls(1) == cls(1), cls(1) != cls(2), cls(1) == 1),
    "hash": lambda cls: len({cls(1), cls(1)}),
    "assignment": assign,
    "unknown attribute": lambda cls: setattr(cls(1), "other", 1),
    "fields": lambda cls: [(field.name, field.inherited) for field in attrs.fields(cls)],
    "has": attrs.has,
    "evolve": lambda cls: attrs.asdict(attrs.evolve(cls(1), id=2)),
    "replace": lambda cls: repr(cls.__replace__(cls(1), id=2)),
    "signature": lambda cls: str(inspect.signature(cls)),
    "hints": lambda cls: (get_type_hints(cls), get_type_hints(cls.__init__)),
    "pattern matching": lambda cls: cls.__match_args__,
    "class variable": lambda cls: cls.KIND,
    "copy": lambda cls: repr(copy.deepcopy(cls(1, ["a"]))),
    "unpickle": unpickle,
    "subclass": subclass,
    "attrs subclass": lambda cls: repr(attrs.make_class("Special", [], bases=(cls,))(1)),
    "weak reference": lambda cls: type(weakref.ref(cls(1))),
    "listed attributes": lambda cls: "items" in dir(cls),
    "readable attributes": lambda cls: [name for name in dir(cls) if not hasattr(cls, name)],
}


def outcome(use: Callable[[Any], object], cls: type) -> object:
    try:
        return use(cls)
    except (AttributeError, TypeError) as error:
        return type(error)


@pytest.mark.parametrize("eq", [True, False])
@pytest.mark.parametrize("decorator", ["frozen", "define"])
def test_first_use_matches_attrs(decorator: str, eq: bool) -> None:
    ours, theirs = (
        {name: outcome(use, declare(getattr(library, decorator)(eq=eq))) for name, use in USES.items()}
        for library in (records, attrs)
    )
    assert ours == theirs
    assert ours["repr"] == "Order(id=1, items=('a',))"


def test_public_record_can_be_inspected_or_mocked_before_its_first_use() -> None:
    program = """
import attrs, inspect, tq
from unittest import mock
assert attrs.inspect(tq.CronInfo).is_frozen
assert inspect.signature(mock.create_autospec(tq.TaskInfo)) == inspect.signature(tq.TaskInfo)
with mock.patch.object(tq.Unique, "__init__", autospec=True, return_value=None) as init:
    tq.Unique("key")
assert init.call_args.args[1:] == ("key",)
assert tq.Unique("key").key == "key"
"""
    subprocess.run([sys.executable, "-c", program], check=True)


def test_declared_method_is_kept() -> None:
    @records.frozen
    class Key:
        secret: str

        def __repr__(self) -> str:
            return "<Key>"

    assert repr(Key("s")) == "<Key>"


def test_records_in_tq_use_only_supported_features() -> None:
    assert all([tq.App, tq.step, tq.first])  # These import the modules.
    modules = [module for name, module in list(sys.modules.items()) if name.startswith("tq.")]
    classes = {cls for module in modules for cls in vars(module).values() if isinstance(cls, type)}
    deferred = [cls for cls in classes if "_run_attrs" in vars(cls)]
    assert tq.CronInfo in deferred
    for cls in deferred:
        assert set(cls.__slots__) - {"__weakref__"} == {
            field.name for field in attrs.fields(cls) if not field.inherited
        }
        for member in vars(cls).values():
            assert not isinstance(member, cached_property), cls
            assert not (inspect.isfunction(member) and "__class__" in member.__code__.co_freevars), cls


def test_threads_may_share_the_first_use() -> None:
    barrier = Barrier(4)

    def create(cls: Any) -> int:
        barrier.wait(60)
        return cls(1).id

    classes = [declare(records.define) for _ in range(20)]
    with ThreadPoolExecutor(4) as pool:
        assert set(pool.map(create, [cls for cls in classes for _ in range(4)])) == {1}
