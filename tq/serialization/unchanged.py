"""A fast comparison of a value with its deserialized copy.

``find_difference`` defines what may change, and describes the first difference. Nearly all values have none, so this
module proves that for common classes without its case analysis, and leaves every other pair of values to it.
"""

import datetime
import decimal
import uuid
from collections.abc import Callable, Iterable, Sequence
from itertools import chain, compress
from operator import attrgetter, is_not, itemgetter
from typing import Any, Final

from tq.serialization.json_values import Problem
from tq.serialization.layouts import LAYOUTS
from tq.serialization.roundtrip import find_difference

_SAME_IF_EQUAL: Final = frozenset({str, int, bool, bytes, uuid.UUID, datetime.date, datetime.timedelta})
_COLUMN_ITEMS_MIN: Final = 16  # Shorter sequences are compared faster item by item.


def find_change(original: Any, restored: Any) -> Problem | None:
    """Return the same as ``find_difference``."""
    try:
        if is_unchanged(original, restored):
            return None
    except AttributeError, KeyError:  # A field was never assigned.
        pass
    return find_difference(original, restored)


def is_unchanged(original: Any, restored: Any) -> bool:
    """Return True only if ``find_difference`` finds nothing."""
    if original is restored:
        return True
    cls = type(original)
    if type(restored) is not cls:
        return find_difference(original, restored) is None
    layout = LAYOUTS[cls]
    if layout.stores_fields:
        values, restored_values = original.__dict__, restored.__dict__
        for name in layout.fields:
            item, other = values[name], restored_values[name]
            if item is not other and not (
                item == other if type(item) is type(other) in _SAME_IF_EQUAL else is_unchanged(item, other)
            ):
                return False
        return (
            original.__pydantic_extra__ is restored.__pydantic_extra__
            or is_unchanged(original.__pydantic_extra__, restored.__pydantic_extra__)
        ) and (
            original.__pydantic_private__ is restored.__pydantic_private__
            or is_unchanged(original.__pydantic_private__, restored.__pydantic_private__)
        )
    if cls is list or cls is tuple:
        return len(original) == len(restored) and _are_unchanged(original, restored)
    if cls is set or cls is frozenset:
        classes = {*map(type, original), *map(type, restored)}
        if len(classes) == 1 and classes <= _SAME_IF_EQUAL:  # With two classes, 1 could have become True.
            return bool(original == restored)
    if cls in _SAME_IF_EQUAL:
        return bool(original == restored)
    if cls is float and original:  # `==` cannot tell 0.0 from -0.0.
        return bool(original == restored)
    if cls is decimal.Decimal:
        return str(original) == str(restored)
    if cls is datetime.datetime:
        return bool(original.isoformat() == restored.isoformat())
    if cls is dict:
        return (
            len(original) == len(restored)
            and all(map(is_unchanged, original, restored, strict=False))
            and all(map(is_unchanged, original.values(), restored.values(), strict=False))
        )
    if layout.fields and not layout.is_model:
        for name in layout.fields:
            item, other = getattr(original, name), getattr(restored, name)
            if item is not other and not is_unchanged(item, other):
                return False
        return True
    return find_difference(original, restored) is None


def _are_unchanged(originals: Sequence[Any], restored: Sequence[Any]) -> bool:
    """Compare two sequences of equal length. Many values of one class are compared by column, so the loops run in C."""
    if len(originals) < _COLUMN_ITEMS_MIN:
        return all(map(is_unchanged, originals, restored, strict=False))
    differs = list(map(is_not, originals, restored, strict=False))  # This also drops each None of an optional field.
    if not any(differs):
        return True
    originals, restored = list(compress(originals, differs)), list(compress(restored, differs))
    cls, *other_classes = {*map(type, originals), *map(type, restored)}

    def have_equal(key: Callable[[Any], object]) -> bool:
        return list(map(key, originals)) == list(map(key, restored))

    def have_unchanged(part: Callable[[Any], object]) -> bool:
        return _are_unchanged(list(map(part, originals)), list(map(part, restored)))

    def have_unchanged_items(items: Callable[[Any], Iterable[object]]) -> bool:
        return _are_unchanged(
            [*chain.from_iterable(map(items, originals))], [*chain.from_iterable(map(items, restored))]
        )

    if not other_classes:
        if cls is uuid.UUID:  # Its `==` is written in Python.
            return have_equal(attrgetter("int"))
        if cls in _SAME_IF_EQUAL:
            return originals == restored
        if cls is decimal.Decimal:
            return have_equal(str)
        if cls is datetime.datetime and originals == restored:  # `==` ignores the offset.
            return have_equal(datetime.datetime.utcoffset)
        if cls is list or cls is tuple:
            return have_equal(len) and have_unchanged_items(iter)
        if cls is dict:
            return have_equal(len) and have_unchanged_items(iter) and have_unchanged_items(dict.values)
        layout = LAYOUTS[cls]
        if layout.stores_fields:
            if not all(have_unchanged(attrgetter(name)) for name in ("__pydantic_extra__", "__pydantic_private__")):
                return False
            originals, restored = list(map(vars, originals)), list(map(vars, restored))
            return all(have_unchanged(itemgetter(name)) for name in layout.fields)
        if layout.fields and not layout.is_model:
            return all(have_unchanged(attrgetter(name)) for name in layout.fields)
    return all(map(is_unchanged, originals, restored, strict=True))
