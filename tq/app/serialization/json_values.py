"""What JSON carries exactly, and what of a value it cannot carry, with its place.

JSON writers take more than comes back: a tuple comes back as a list, a key that is a number as text, an enumeration
as its value, NaN not at all. Here only that passes which comes back as it was. Containers of nothing but scalars are
looked at by their set of classes, which is quick; places are put together on the way back from what was found.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, NamedTuple, Self

from tq.app.serialization.error_text import format_location, short_repr
from tq.errors import RemoteError

DEPTH_MAX: Final = 100
SCALARS: Final[frozenset[type]] = frozenset({str, int, bool, type(None)})
"""Carried without a look at the value; a float may be NaN."""


class Problem(NamedTuple):
    """What cannot be carried. place: behind the value's own name, ``[3].x``."""

    location: str
    reason: str


class ConversionError(Exception):
    """A value is not what is declared, or cannot be carried."""

    def __init__(self, why: str, place: str = "") -> None:
        super().__init__(why)
        self.problem = Problem(place, why)

    def __str__(self) -> str:
        return f"{self.problem.location}: {self.problem.reason}" if self.problem.location else self.problem.reason

    def prepend_location(self, place: str) -> Self:
        """The same, seen from what holds the value."""
        self.problem = Problem(place + self.problem.location, self.problem.reason)
        return self


def call_converter(way: Callable[[Any], Any], value: Any) -> Any:
    """``way(value)``, which may run classes of the user: whatever they raise is an Unfit."""
    try:
        return way(value)
    except (ConversionError, RecursionError):
        raise
    except Exception as error:
        raise ConversionError(f"{type(error).__name__}: {error}") from error


def find_problem(value: Any, depth: int = 0) -> Problem | None:
    """The first part of ``value`` that JSON does not carry as it is, or None."""
    kind = value.__class__
    if kind in SCALARS:
        return None
    if kind is float:
        return None if math.isfinite(value) else Problem("", f"JSON cannot represent {value!r}. Use None or a string")
    if depth > DEPTH_MAX:
        return Problem("", f"the value is nested deeper than {DEPTH_MAX} levels, or contains itself")
    if isinstance(value, list):  # or of a subclass, as what follows: it comes back equal, as its base class
        return _find_problem_in_list(value, depth)
    if isinstance(value, dict):
        return _find_problem_in_dict(value, depth)
    if isinstance(value, (str, int)) and not isinstance(value, enum.Enum):
        return None
    if isinstance(value, float):
        return find_problem(float(value))
    return Problem("", f"a value of type {kind.__name__} cannot be serialized as JSON. {_advice_for_value(value)}")


def _find_problem_in_list(items: list[Any], depth: int) -> Problem | None:
    if set(map(type, items)) <= SCALARS:
        return None
    for number, item in enumerate(items):
        fault = find_problem(item, depth + 1)
        if fault is not None:
            return Problem(f"[{number}]{fault.location}", fault.reason)
    return None


def _find_problem_in_dict(entries: dict[Any, Any], depth: int) -> Problem | None:
    for key in entries:
        if key.__class__ is not str:
            return Problem(
                "",
                f"the dict key {short_repr(key)} is not a string. Declare the key type in the type hint, as in "
                f"`dict[{key.__class__.__name__}, ...]`",
            )
    if set(map(type, entries.values())) <= SCALARS:
        return None
    for key, item in entries.items():
        fault = find_problem(item, depth + 1)
        if fault is not None:
            return Problem(f"{format_location(key)}{fault.location}", fault.reason)
    return None


def _advice_for_value(value: object) -> str:
    match value:
        case set() | frozenset():
            return "Add a `set` type hint, or convert it to a list"
        case tuple():
            return "Add a `tuple` type hint, or convert it to a list"
        case RemoteError():
            return "Add it to the type hint, as in `list[str | RemoteError]`"
        case bytes() | bytearray() | memoryview():
            return "Add a `bytes` type hint, or use a custom codec"
        case Mapping():
            return "Convert it to a dict, or use a custom codec"
        case Iterable() if not isinstance(value, enum.Enum):
            return "Convert it to a list, or add a type hint for it"
        case _:
            return "If it is a datetime, an enum, a dataclass or similar, add a type hint for it. Otherwise use plain data, such as a dict or a database record's ID"
