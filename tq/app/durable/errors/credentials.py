"""Masks credential headers in the values of an error."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from operator import is_
from typing import Any

from tq.app.serialization.library_values import coerce_collection
from tq.app.serialization.nested_values import replace_children
from tq.util.credential_headers import MASK, is_credential_header, is_ordinary_data, mask_headers


def mask_value(value: Any, name: object = None) -> Any:
    """Return a copy without credentials, or ``value`` itself if it has none. Nested errors are left as they are.

    ``name`` is the value's attribute name or key. Raises ``RecursionError`` if the value contains itself.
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
        is_headers = may_be_headers(value, name)
        masked = {key: _mask_entry(key, item, is_headers=is_headers) for key, item in entries.items()}
        return value if all(map(is_, entries.values(), masked.values(), strict=False)) else masked
    return replace_children(value, partial(_mask_item, is_headers=_names_headers(name)))


def may_be_headers(value: Any, name: object = None) -> bool:
    """Return whether a mapping's name or special class suggests that its entries are headers."""
    return isinstance(value, Mapping) and (_names_headers(name) or not isinstance(value, dict))


def _names_headers(name: object) -> bool:
    return isinstance(name, str) and name.lower().endswith("headers")


def _mask_item(item: Any, *, is_headers: bool) -> Any:
    if type(item) not in (list, tuple) or len(item) != 2 or not is_credential_header(item[0]):
        return mask_value(item)
    if not is_headers and is_ordinary_data(*item, is_pair=True):
        return item
    return coerce_collection(item, (item[0], _mask_entry(*item, is_headers=True)))


def _mask_entry(name: Any, value: Any, *, is_headers: bool) -> Any:
    if type(value) not in (str, bytes, list, tuple) or not value or not is_credential_header(name):
        return mask_value(value, name)
    if isinstance(value, (list, tuple)):  # A header can have several values.
        return coerce_collection(value, (_mask_entry(name, item, is_headers=is_headers) for item in value))
    if not is_headers and is_ordinary_data(name, value):
        return mask_value(value)
    return MASK if isinstance(value, str) else MASK.encode()
