"""Formats values for error messages in CBOR's diagnostic notation (RFC 8949).

Developers of clients in other languages read these errors, so they show ``null``, ``true`` and ``h'00ff'`` instead of
Python literals.
"""

import json
from collections.abc import Iterator
from typing import Any, Final

CHARS_MAX: Final = 80


def diagnostic(value: object) -> str:
    """Format a value in at most ``CHARS_MAX`` characters. The cost does not depend on the value's size."""
    text = ""
    for part in _render_parts(value):
        text += part
        if len(text) > CHARS_MAX:
            return text[: CHARS_MAX - 3] + "..."
    return text


def _render_parts(value: Any) -> Iterator[str]:
    """Lazily yield the text of a value in CBOR diagnostic notation, so that the caller can stop at any length."""
    kind = type(value)
    if kind is str:
        yield json.dumps(value[:CHARS_MAX], ensure_ascii=False) + ("..." if len(value) > CHARS_MAX else "")
    elif kind is bytes:
        yield f"h'{value[:CHARS_MAX].hex()}'"
    elif kind is list:
        yield "["
        for position, item in enumerate(value):
            yield ", " if position else ""
            yield from _render_parts(item)
        yield "]"
    elif kind is dict:
        yield "{"
        for position, (key, item) in enumerate(value.items()):
            yield ", " if position else ""
            yield from _render_parts(key)
            yield ": "
            yield from _render_parts(item)
        yield "}"
    else:
        yield {None: "null", True: "true", False: "false"}[value] if kind in (bool, type(None)) else repr(value)
