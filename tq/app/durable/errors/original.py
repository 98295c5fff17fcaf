"""Masks credentials in the original error, which a plain task receives on its first run.

A replay raises the masked copy. If the two differed, a step that receives the error's text would run again.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

from tq.app.durable.errors.credentials import mask_value
from tq.app.durable.errors.libraries import native_fields
from tq.app.durable.errors.packed import args_and_attributes
from tq.app.durable.errors.stand_ins import Fields, Headers, MessageHeaders
from tq.app.durable.serialization import NotStored
from tq.util.credential_headers import mask_headers
from tq.verdicts import parts_of


class _MaskedObject:
    """Prints like an object's stored placeholder, but has the object's attributes."""

    def __init__(self, original: Any, placeholder: NotStored) -> None:
        self._original = original
        self._text = str(placeholder)

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_original"), name)

    def __repr__(self) -> str:
        return self._text


def mask_original(error: BaseException, restore: Callable[[], BaseException]) -> None:
    """Replace the arguments and attributes that contain credentials with those of the copy that ``restore`` returns."""
    copies = cache(lambda: parts_of(restore()))
    for index, part in enumerate(parts_of(error)):
        try:
            if names := _find_masked_members(part):
                _replace_members(part, copies()[index], names)
        except Exception:  # noqa: BLE001, S112  # The error's own methods can fail, which must not replace it.
            continue


def _find_masked_members(error: BaseException) -> list[int | str]:
    """Return the indexes of the arguments and the names of the attributes that masking changes."""
    attributes = native_fields(error) | args_and_attributes(error)[1]
    members: list[tuple[int | str, Any]] = [*enumerate(error.args), *attributes.items()]
    return [name for name, value in members if mask_value(value, name) is not value or _has_credential(str(value))]


def _replace_members(error: BaseException, copy: BaseException, names: list[int | str]) -> None:
    prints_credential = _has_credential(f"{error}\n{error!r}")
    for name in names:
        if isinstance(name, int):
            stored = _with_attributes(copy.args[name], error.args[name])
            object.__setattr__(error, "args", (*error.args[:name], stored, *error.args[name + 1 :]))
        elif not isinstance(stored := getattr(copy, name), NotStored):
            object.__setattr__(error, name, _with_attributes(stored, getattr(error, name)))
        elif prints_credential:
            object.__setattr__(error, name, _MaskedObject(getattr(error, name), stored))


def _with_attributes(stored: Any, original: Any) -> Any:
    """Give the dict or text that replaces an object, such as a response's headers, that object's other attributes."""
    cls: Any = type(stored)
    if not isinstance(stored, (dict, str)) or cls in (type(original), Fields) or isinstance(original, str):
        return stored
    base = next(base for base in (MessageHeaders, Headers, dict, str) if isinstance(stored, base))
    members = {
        # Copying and serializing must find only the masked value.
        "__getattr__": lambda _this, name: getattr(stored if name.startswith("_") else original, name),
        "__reduce_ex__": lambda this, _protocol: (base, (stored if base is str else dict(this),)),
    }
    return type(cls.__name__, (cls,), members)(stored)


def _has_credential(text: str) -> bool:
    return mask_headers(text) != text
