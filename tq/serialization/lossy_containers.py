"""Detects the containers of form data, headers and rows that hold more than their JSON form."""

from collections.abc import Mapping
from typing import Any, Final

from tq.serialization.json_options import FORCED_OPTIONS

CLASSES_MAX: Final = 1_000
_GETTERS: Final = ("getlist", "getall", "get_list", "get_all")
"""The names that web frameworks give the method that returns all values of a key."""
_UNRELATED: Final[set[type]] = set()
"""The classes in which that method has another purpose, so that it is not called again."""


def find_loss(container: Any) -> str | None:
    """Return why the receiver of a list or mapping would miss some of its data, or None.

    A value that is only hashed, such as a step's argument, reaches its function as it is.
    """
    cls = container.__class__
    if cls is dict or cls is list or FORCED_OPTIONS.get() is not None:
        return None
    if isinstance(container, list) and hasattr(cls, "keys"):
        return (
            f"a {cls.__name__} would arrive as a list, without its keys. To keep them, send `dict(row)`. To send only "
            "its values, send `list(row)`"
        )
    getter = next((name for name in _GETTERS if hasattr(cls, name)), None)
    if getter is None or not isinstance(container, Mapping) or (key := _find_repeated_key(container, getter)) is None:
        return None
    return (
        f"the {cls.__name__} has several values for the key {key!r}, but only one would arrive. To keep them all, send "
        f"`{{key: data.{getter}(key) for key in data}}`"
    )


def _find_repeated_key(mapping: Mapping[Any, Any], getter: str) -> Any:
    if mapping.__class__ in _UNRELATED:
        return None
    for key in mapping:
        try:
            values = getattr(mapping, getter)(key)
        except Exception:  # noqa: BLE001 - the method belongs to an unknown class
            values = None
        if not isinstance(values, (list, tuple)):
            if len(_UNRELATED) < CLASSES_MAX:
                _UNRELATED.add(mapping.__class__)
            return None
        # Some header classes join the values of a key, which loses nothing.
        if len(values) > 1 and mapping[key] in (values[0], values[-1]):
            return key
    return None
