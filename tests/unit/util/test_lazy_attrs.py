"""A lazy class behaves like a frozen attrs class, whichever of its features is used first."""

import copy
import gc
import inspect

import attrs
import pytest

from tq.util.lazy_attrs import lazy_frozen


def declare(decorate):
    @decorate
    class Base:
        x: int

        def total(self):
            return self.x

    @decorate
    class Point(Base):
        y: int = 2
        hidden: list = attrs.field(factory=list, repr=False, eq=False)

        def total(self):
            return super().total() + self.y

    return Point


def uninitialized(cls):
    """Return an instance as ``pickle`` creates it, without a call of ``__init__``."""
    point = object.__new__(cls)
    for name, value in {"x": 1, "y": 2, "hidden": []}.items():
        object.__setattr__(point, name, value)
    return point


def assign(cls):
    with pytest.raises(attrs.exceptions.FrozenInstanceError):
        uninitialized(cls).x = 2


def subclass(cls):
    @attrs.frozen
    class Subclass(cls):
        z: int = 3

    return attrs.asdict(Subclass(1))


USES = {
    "init": lambda cls: (cls(1).total(), cls(1).hidden),
    "repr": lambda cls: repr(uninitialized(cls)),
    "eq": lambda cls: (uninitialized(cls) == uninitialized(cls), cls(1) != cls(2), cls(1) == 1),
    "hash": lambda cls: len({uninitialized(cls), cls(1), cls(2)}),
    "fields": lambda cls: [(field.name, field.default, field.inherited) for field in attrs.fields(cls)],
    "match": lambda cls: cls.__match_args__,
    "signature": lambda cls: list(inspect.signature(cls).parameters),
    "replace": lambda cls: repr(copy.replace(uninitialized(cls), y=5)),
    "copy": lambda cls: repr(copy.deepcopy(uninitialized(cls))),
    "dir": lambda cls: [name for name in dir(cls) if not name.startswith("_")],
    "assign": assign,
    "subclass": subclass,
}


@pytest.mark.parametrize("use", USES.values(), ids=USES)
def test_lazy_class_behaves_like_a_frozen_class(use):
    assert use(declare(lazy_frozen)) == use(declare(attrs.frozen))


def test_field_that_an_older_pickle_lacks_is_not_its_declaration():
    point = object.__new__(declare(lazy_frozen))
    assert (point.y, point.hidden) == (2, None)


def test_class_survives_a_garbage_collection_during_its_first_use():
    pending = []

    class Collecting(type):
        def __setattr__(cls, name, value):
            super().__setattr__(name, value)
            if cls in pending:
                pending.clear()
                gc.collect()

    class Base(metaclass=Collecting):
        pass

    @lazy_frozen
    class Empty(Base):  # The slot of a field would keep attrs's class alive.
        pass

    pending.append(Empty)
    assert Empty() == Empty()
    assert not pending
