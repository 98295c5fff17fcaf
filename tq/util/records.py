"""Equivalents of ``attrs.frozen`` and ``attrs.define`` that generate a class's methods when it is first used.

attrs compiles several methods for each class. The client defines more than 200 messages and records, of which a
submission uses about a dozen, and compiling them all would nearly double its import time. They cannot be imported on
demand instead, because ``typing.get_type_hints`` must find the classes that public signatures name.

Use attrs' own decorators for a class that needs other options, ``cached_property`` or ``super()``.
"""

from __future__ import annotations

import copy
import inspect
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final

import attrs


class _Placeholder:
    """Stands in for a member that attrs may generate. Reading it completes the class."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, instance: object, owner: type) -> Any:
        # Newer versions of `inspect.signature` bind `__init__` to the class, as if that were an instance.
        used = instance if isinstance(instance, type) else owner
        record = next(cls for cls in used.__mro__ if "_run_attrs" in vars(cls))
        _complete(record)
        member = inspect.getattr_static(record, self._name)
        return member.__get__(instance, owner) if hasattr(member, "__get__") else member


_GENERATED: Final = (
    "__attrs_attrs__", "__delattr__", "__eq__", "__getstate__", "__hash__", "__init__", "__match_args__", "__ne__",
    "__repr__", "__setattr__", "__setstate__", *(["__replace__"] if hasattr(copy, "replace") else []),
)  # fmt: skip
_PLACEHOLDERS: Final = {name: _Placeholder(name) for name in _GENERATED}


def _declare(decorator: Callable[..., Any], cls: type | None = None, *, eq: bool = True) -> Any:
    """Return a copy of ``cls`` with a slot for each field, and with placeholders for the generated members."""
    if cls is None:
        return partial(_declare, decorator, eq=eq)
    slots = [name for name, hint in cls.__annotations__.items() if not hint.startswith("ClassVar")]
    if "__weakref__" in vars(cls):
        slots.append("__weakref__")
    members = _PLACEHOLDERS | vars(cls)
    for name in (*slots, "__dict__"):
        members.pop(name, None)
    run_attrs = staticmethod(partial(decorator, cls, eq=eq))
    members.update(__slots__=tuple(slots), __qualname__=cls.__qualname__, _run_attrs=run_attrs)
    return type(cls.__name__, cls.__bases__, members)


def _complete(record: type) -> None:
    """Replace the placeholders of a class with the members that attrs generates for its declaration.

    attrs returns a new class and leaves the declaration unchanged. Another thread can therefore repeat this function,
    as can a call after an interruption or a fork, and no lock is needed.
    """
    members = vars(record)
    generated = vars(members["_run_attrs"]())
    for name in (*_GENERATED, *generated):
        if members.get(name) is not _PLACEHOLDERS.get(name):
            continue
        if name in generated:
            setattr(record, name, generated[name])
        else:
            with suppress(AttributeError):  # Another thread was faster.
                delattr(record, name)


if TYPE_CHECKING:  # Type checkers recognize attrs' decorators by their names.
    from attrs import define as define
    from attrs import frozen as frozen
else:
    define = partial(_declare, attrs.define)
    frozen = partial(_declare, attrs.frozen)


@cache
def field_names(record: type) -> frozenset[str]:
    """Return the names of a record's fields. This completes the class, so do not call it during an import."""
    return frozenset(attrs.fields_dict(record))
