"""Warns about the containers of form data, headers and rows that hold more than their JSON form."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from tq.util.warn_once import SUBJECTS_MAX, OnceLogger

_GETTERS: Final = ("getlist", "getall", "get_list", "get_all")
"""The names that web frameworks give the method that returns all values of a key."""
_REPORTED: Final = OnceLogger()
_SETTLED: Final[set[type]] = set()
"""The classes whose method is not called again, because tq has warned or the method has another purpose."""


def warn_of_repeated_keys(mapping: Mapping[Any, Any]) -> None:
    """Warn if a mapping has several values for one key, because a JSON object holds only one."""
    getter = next((name for name in _GETTERS if hasattr(mapping.__class__, name)), None)
    if getter is None or mapping.__class__ in _SETTLED or len(_SETTLED) >= SUBJECTS_MAX:
        return
    has_several = _has_several(mapping, getter)
    if has_several is not False:
        _SETTLED.add(mapping.__class__)
    if has_several:
        _REPORTED.warn(
            mapping.__class__,
            "A %s has several values for one key, but the receiver gets a single value for each key. To keep them all, "
            "send `{key: data.%s(key) for key in data}` instead.",
            mapping.__class__.__name__,
            getter,
        )


def warn_of_lost_keys(items: list[Any]) -> None:
    """Warn if a list can also be read by key, as some database rows can."""
    if hasattr(items.__class__, "keys"):
        _REPORTED.warn(
            items.__class__,
            "A %s is sent as a list, so the receiver cannot read it by key. To keep its keys, send `dict(row)`. To "
            "send only its values, send `list(row)`.",
            items.__class__.__name__,
        )


def _has_several(mapping: Mapping[Any, Any], getter: str) -> bool | None:
    """Return whether a key has several values, or None if the method ``getter`` has another purpose in this class."""
    try:
        for key in mapping:
            values, single = getattr(mapping, getter)(key), mapping[key]
            if not isinstance(values, (list, tuple)) or (values and single not in (values[0], values[-1])):
                return None
            if len(values) > 1:
                return True
    except Exception:  # noqa: BLE001 - a check that only warns must not reject a value
        return None
    return False
