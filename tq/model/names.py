"""Validators for names and keys. They give the same result on every Python version (see ``task_spec.py``)."""

import re

from tq import limits
from tq.errors import InvalidRequest

_CONTROLS = re.compile("[\x00-\x1f\x7f-\x9f\u200b\u200e\u200f\u2028-\u202e\u2060-\u206f\ufeff\ufff9-\ufffb]")
_SPACES = " \u00a0\u1680\u2000\u2001\u2002\u2003\u2004\u2005\u2006\u2007\u2008\u2009\u200a\u202f\u205f\u3000"


def check_name(field: str, value: object, chars_max: int = limits.NAME_CHARS_MAX) -> str:
    """Validate a type, queue, worker name or tag: not empty, no control characters, and no whitespace at either end."""
    text = check_text(field, value, chars_max)
    if not is_name(text):
        raise InvalidRequest.of(field, value, "must not start or end with whitespace")
    return text


def is_name(text: str) -> bool:
    """Return whether a non-empty string has no control characters and no whitespace at either end."""
    if text.isascii():
        return text.isprintable() and text[0] != " " != text[-1]
    return _CONTROLS.search(text) is None and text[0] not in _SPACES and text[-1] not in _SPACES


def check_text(field: str, value: object, chars_max: int) -> str:
    if type(value) is not str or not 0 < len(value) <= chars_max:
        raise InvalidRequest.of(field, value, f"must be a string of 1 to {chars_max} characters")
    if _CONTROLS.search(value) is not None:
        raise InvalidRequest.of(field, value, "must not contain control characters")
    return value
