"""A fast comparison of a value with its deserialized copy.

``find_difference`` defines what may change, and describes the first difference. Nearly all values have none, so this
module proves that for common classes without its case analysis, and leaves every other pair of values to it.
"""

from __future__ import annotations

import datetime
import decimal
import uuid
from typing import Any, Final

from tq.app.serialization.json_values import Problem
from tq.app.serialization.layouts import LAYOUTS
from tq.app.serialization.roundtrip import find_difference

_SAME_IF_EQUAL: Final = frozenset({str, int, bool, bytes, uuid.UUID, datetime.date, datetime.timedelta})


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
        return len(original) == len(restored) and all(map(is_unchanged, original, restored, strict=False))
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
