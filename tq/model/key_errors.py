"""Recognizes the errors about a task's keys that need special handling."""

from __future__ import annotations

from tq.errors import Conflict, InvalidRequest

KEY_MISTAKE = "is_key_mistake"
"""The entry in an error's ``detail`` which marks a key that the code must spell differently."""


def is_key_conflict(error: BaseException) -> bool:
    """Return whether the holder of a submission's unique key cannot do its work. The submission repeats nothing."""
    return isinstance(error, Conflict) and error.detail.get("field") == "unique"


def is_key_mistake(error: BaseException) -> bool:
    """Return whether a key was rejected as an enum member or a template, which only a change of the code can fix."""
    return isinstance(error, InvalidRequest) and bool(error.detail.get(KEY_MISTAKE))
