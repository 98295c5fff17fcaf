"""Masks credential headers in the values of an error."""

from __future__ import annotations

from collections.abc import Mapping
from operator import is_
from typing import Any

from tq.app.serialization.library_values import coerce_collection
from tq.app.serialization.nested_values import replace_children
from tq.util.credential_headers import MASK, is_credential_header, mask_headers


def mask_value(value: Any) -> Any:
    """Return a copy without credentials, or ``value`` itself if it has none. Nested errors are left as they are.

    Raises ``RecursionError`` if the value contains itself.
    """
    if value is None or isinstance(value, (int, float, BaseException)):
        return value
    if isinstance(value, str):
        text = mask_headers(value)
        return value if text == value else text
    if isinstance(value, bytes):
        data = mask_headers(value.decode("latin-1")).encode("latin-1")
        return value if data == value else data
    if isinstance(value, Mapping):
        entries = dict(value.items())
        masked = {name: _mask_entry(name, item) for name, item in entries.items()}
        return value if all(map(is_, entries.values(), masked.values())) else masked
    return replace_children(value, _mask_item)


def _mask_item(item: Any) -> Any:
    if type(item) in (list, tuple) and len(item) == 2 and is_credential_header(item[0]):
        return coerce_collection(item, (item[0], _mask_entry(*item)))
    return mask_value(item)


def _mask_entry(name: Any, value: Any) -> Any:
    if type(value) not in (str, bytes, list, tuple) or not value or not is_credential_header(name):
        return mask_value(value)
    if isinstance(value, (list, tuple)):  # A header can have several values.
        return coerce_collection(value, (_mask_entry(name, item) for item in value))
    return MASK if isinstance(value, str) else MASK.encode()
