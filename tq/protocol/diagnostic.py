"""Values as a peer's developer knows them: the diagnostic notation of CBOR (RFC 8949), shortened.

``null``, ``true``, ``"text"``, ``h'00ff'``, ``[1, 2]``, ``{"a": 1}``: a refusal is read by people who write no Python.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any, Final

CHARS_MAX: Final = 80


def diagnostic(value: object) -> str:
    """At most CHARS_MAX characters; costs no more than that, however large the value is."""
    text = ""
    for part in _render_parts(value):
        text += part
        if len(text) > CHARS_MAX:
            return text[: CHARS_MAX - 3] + "..."
    return text


def _render_parts(value: Any) -> Iterator[str]:
    kind = type(value)
    if kind is str:
        yield json.dumps(value[:CHARS_MAX], ensure_ascii=False) + ("..." if len(value) > CHARS_MAX else "")
    elif kind is bytes:
        yield f"h'{value[:CHARS_MAX].hex()}'"
    elif kind is list:
        yield "["
        for at, item in enumerate(value):
            yield ", " if at else ""
            yield from _render_parts(item)
        yield "]"
    elif kind is dict:
        yield "{"
        for at, (key, item) in enumerate(value.items()):
            yield ", " if at else ""
            yield from _render_parts(key)
            yield ": "
            yield from _render_parts(item)
        yield "}"
    else:
        yield {None: "null", True: "true", False: "false"}[value] if kind in (bool, type(None)) else repr(value)
