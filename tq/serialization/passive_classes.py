"""Recognizes the dataclasses that run none of the user's code when they are built or read.

Such a class cannot change its values, so they need no round trip before they are sent.
"""

import dataclasses
import inspect
from functools import cache
from typing import Any


def is_passive_dataclass(cls: Any) -> bool:
    """Return whether a class certainly does nothing but store its constructor's arguments."""
    if type(cls) is not type or not dataclasses.is_dataclass(cls) or hasattr(cls, "__post_init__"):
        return False
    members = {name: member for base in reversed(cls.__mro__[:-1]) for name, member in vars(base).items()}
    if "__init__" not in vars(cls) or members.keys() & {"__new__", "__getattribute__", "__getattr__"}:
        return False
    for name in members.keys() & {"__init__", "__setattr__"}:
        if _origin(members[name]) != _origin(getattr(_reference_class(), name)):
            return False
    return all(field.init and not _is_descriptor(members.get(field.name)) for field in dataclasses.fields(cls))


def _is_descriptor(member: object) -> bool:
    return (hasattr(member, "__get__") or hasattr(member, "__set__")) and not inspect.ismemberdescriptor(member)


def _origin(method: object) -> tuple[str, str] | None:
    """Return where a method was compiled, which tells a generated method from a handwritten or wrapped one."""
    return (method.__code__.co_filename, method.__code__.co_qualname) if inspect.isfunction(method) else None


@cache
def _reference_class() -> type:
    return dataclasses.make_dataclass("Reference", ["field"], frozen=True)
