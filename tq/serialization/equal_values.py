"""Replaces a library's value with the standard value that it equals, such as asyncpg's ``UUID`` with ``uuid.UUID``.

A candidate is built through the standard library's base class or protocol, and the library's own ``==`` decides whether
it is the same value. This is the last resort for a value that a codec has rejected twice (see ``coercion``).
"""

import datetime
import decimal
import enum
import fractions
import ipaddress
import operator
import os
import pathlib
import uuid
from collections import UserString
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from tq.serialization.json_values import SCALARS
from tq.serialization.layouts import COLLECTIONS
from tq.serialization.library_values import coerce_dict
from tq.serialization.lossy_containers import find_loss
from tq.serialization.nested_values import replace_children
from tq.serialization.pydantic_models import is_model
from tq.serialization.roundtrip import field_names
from tq.serialization.scalars import LEAF_CONVERTERS

MayReplace = Callable[[Any, Any], bool]
"""Decides whether a value may be replaced with the given standard value."""

_UNCHANGED: Final = frozenset({*SCALARS, float, *LEAF_CONVERTERS}) - {bytearray}
_TIME_FIELDS: Final = ("hour", "minute", "second", "microsecond", "tzinfo")
_WRITTEN_AS_TEXT: Final = (
    pathlib.Path,
    pathlib.PurePosixPath,
    pathlib.PureWindowsPath,
    ipaddress.IPv4Interface,
    ipaddress.IPv4Address,
    ipaddress.IPv4Network,
    ipaddress.IPv6Interface,
    ipaddress.IPv6Address,
    ipaddress.IPv6Network,
)


def is_any(_value: Any, _standard: Any) -> bool:
    return True


def is_subclass(value: Any, standard: Any) -> bool:
    return isinstance(value, type(standard))


def is_interchangeable(value: Any, standard: Any) -> bool:
    """Return whether code that expects the value's class finds all of its public attributes in the standard value."""
    return is_subclass(value, standard) and all(name[0] == "_" or hasattr(standard, name) for name in dir(value))


def to_equal_standard(value: Any, may_replace: MayReplace) -> Any:
    """Return a copy with standard values at any depth, or ``value`` itself if there is nothing to replace."""

    def replace(item: Any) -> Any:
        if type(item) in _UNCHANGED or isinstance(item, enum.Enum):
            return item
        if is_model(item.__class__):
            return replace_children(item, replace_field)
        if field_names(item.__class__) is None:
            standard = _find_equal(item)
            if standard is not item and may_replace(item, standard):
                item = standard
            if isinstance(item, Mapping):
                return coerce_dict(item, map(replace_key, item), map(replace, item.values()))
        return replace_children(item, replace)

    def replace_key(key: Any) -> Any:
        return str.__str__(key) if isinstance(key, str) and not isinstance(key, enum.Enum) else replace(key)

    def replace_field(item: Any) -> Any:
        # A model can declare a library's class that tells Pydantic how to read it.
        is_declarable = hasattr(type(item), "__get_pydantic_core_schema__") and not is_model(type(item))
        return item if is_declarable else replace(item)

    return replace(value)


def _find_equal(value: Any) -> Any:
    """Return the standard value that equals ``value``, or else ``value`` itself."""
    if isinstance(value, memoryview):  # A view of characters, as from psycopg2, does not compare equal to bytes.
        return bytes(value) if value.itemsize == value.ndim == 1 else value
    try:
        return next((each for each in _build_candidates(value) if (value == each) is True), value)
    except ArithmeticError, AttributeError, LookupError, TypeError, ValueError:  # It only resembles that class.
        return value


def _build_candidates(value: Any) -> Iterator[Any]:
    """Yield the standard values that ``value`` may equal. A base class's own methods avoid a subclass's overrides."""
    cls = value.__class__
    if isinstance(value, (*COLLECTIONS, dict, str, int, float)):  # The converters accept subclasses of these.
        return
    if isinstance(value, uuid.UUID):
        yield uuid.UUID(int=value.int)
    elif isinstance(value, datetime.datetime) or hasattr(cls, "utctimetuple"):
        time_fields = operator.attrgetter(*_TIME_FIELDS)(value)
        yield datetime.datetime(
            value.year, value.month, value.day, *time_fields, fold=value.fold
        )  # The fields include the zone.
    elif isinstance(value, datetime.date):
        yield datetime.date(value.year, value.month, value.day)
    elif isinstance(value, datetime.time):
        yield datetime.time(*operator.attrgetter(*_TIME_FIELDS)(value), fold=value.fold)
    elif isinstance(value, datetime.timedelta):
        # A month may compare equal to 30 days, although it is added to a date as a calendar month.
        if not (getattr(value, "months", 0) or getattr(value, "years", 0)):
            yield datetime.timedelta.__add__(value, datetime.timedelta())
    elif isinstance(value, (bytes, bytearray)):
        yield bytes(memoryview(value))
    elif isinstance(value, decimal.Decimal):
        yield decimal.Decimal(value)
    elif isinstance(value, fractions.Fraction):
        yield fractions.Fraction(value.numerator, value.denominator)
    elif isinstance(value, complex):
        yield complex(value.real, value.imag)
    elif isinstance(value, _WRITTEN_AS_TEXT):
        yield next(base for base in _WRITTEN_AS_TEXT if isinstance(value, base))(str(value))
    elif isinstance(value, os.PathLike):
        yield pathlib.Path(value)
    elif isinstance(value, UserString):
        yield value.data
    elif isinstance(value, Mapping):
        yield from () if find_loss(value) else [dict(value.items())]
    elif hasattr(cls, "__array__"):  # `numpy_scalars` has the rules for arrays, whose `==` compares each item.
        return
    elif hasattr(cls, "__index__"):
        yield operator.index(value)
    # A database row. A class without `__eq__` cannot equal a tuple, and iterating it might run a query.
    elif hasattr(cls, "__getitem__") and hasattr(cls, "__len__") and cls.__eq__ is not object.__eq__:
        yield from (items := tuple(value), list(items))
