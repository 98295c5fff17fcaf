"""Copies the arguments of a call that is submitted later, because the caller may reuse and change its objects."""

from __future__ import annotations

import copy
from typing import Any, Final

_IMMUTABLE: Final = frozenset({str, int, float, bool, bytes, type(None)})


def snapshot[T](value: T) -> T:
    """Return a deep copy of a value. An object that cannot be copied, such as one with a lock, is shared instead."""
    try:
        copied: T = _copy(value)
    except RecursionError:  # The value contains itself, which its codec reports.
        return value
    return copied


def _copy(value: Any) -> Any:
    cls = value.__class__
    if cls in _IMMUTABLE:
        return value
    # These cases are several times as fast as `deepcopy`.
    if cls is list or cls is tuple:
        return cls([item if item.__class__ in _IMMUTABLE else _copy(item) for item in value])
    if cls is dict:
        return {key: item if item.__class__ in _IMMUTABLE else _copy(item) for key, item in value.items()}
    try:
        return copy.deepcopy(value)
    except Exception:  # noqa: BLE001  # A class can refuse in any way, as a dict with attribute access does.
        return _copy_items(value) if isinstance(value, dict) else value


def _copy_items(mapping: dict[Any, Any]) -> dict[Any, Any]:
    copied = dict.__new__(mapping.__class__)  # Its own methods may refuse changes.
    dict.update(copied, _copy(dict(mapping)))
    return copied
