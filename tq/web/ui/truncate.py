"""What users' data takes of a page: bounded in bytes, whatever its shape. A page is asked for again every two seconds,
and the whole is one click away.

Counted is what the page gets, not what the task has: nested lists grow by their indentation, and quotes by their
escapes.
"""

from __future__ import annotations

import json
import re
from typing import Any, Final

from markupsafe import Markup, escape

from tq import limits
from tq.model.task_spec import JSON

ITEM_BYTES_MAX: Final = 64 * limits.KIB
PAGE_BYTES_MAX: Final = 4 * ITEM_BYTES_MAX
CUT: Final = "…"


class Excerpts:
    """Of one page: what comes first has the most room."""

    def __init__(self) -> None:
        self._left = PAGE_BYTES_MAX

    def __call__(self, text: str, most: int = ITEM_BYTES_MAX) -> Markup:
        """As much of it as there is room for."""
        room = min(most, self._left)
        kept = text[:room]
        while (size := _size(escape(kept))) > room:
            kept = kept[: len(kept) * room // size]
        self._left -= size
        return escape(kept) + (CUT if len(kept) < len(text) else "")


def readable(data: bytes, content_type: str | None) -> str | None:
    """The beginning of a payload or result, as text; None: it is none."""
    if content_type == JSON and len(data) <= ITEM_BYTES_MAX and (text := _indented(data)) is not None:
        return text
    try:
        text = data[:ITEM_BYTES_MAX].decode()
    except UnicodeDecodeError as error:
        if len(data) <= ITEM_BYTES_MAX or error.start < ITEM_BYTES_MAX - 4:  # not cut in the middle of a character
            return None
        text = data[: error.start].decode()
    return text if text.isprintable() or not any(mark < " " and mark not in "\t\r\n" for mark in text) else None


def editable(data: bytes, content_type: str | None) -> str | None:
    """The whole of it for a form, where one thing can be changed and all else stays. None: it is no text, too long, or
    has line ends of several kinds, which a browser makes one."""
    text = readable(data, content_type) if len(data) <= ITEM_BYTES_MAX else None
    if text is not None and content_type == JSON and _tokens(text) != _tokens(data):
        text = readable(data, None)
    if text is None or _size(escape(text)) > ITEM_BYTES_MAX or len(set(LINE_END.findall(text))) > 1:
        return None
    return text


LINE_END: Final = re.compile(r"\r\n|\r|\n")


def _tokens(text: str | bytes) -> Any:
    """Of JSON: ``1.50`` is not ``1.5``, and names that come twice stay two. None: it is none."""
    try:
        return json.loads(text, parse_float=str, parse_int=str, parse_constant=str, object_pairs_hook=tuple)
    except (ValueError, RecursionError):
        return None


def _indented(data: bytes) -> str | None:
    """None: it is no JSON, or would grow too long."""
    parts, size = [], 0
    try:
        for part in _INDENTING.iterencode(json.loads(data)):
            parts.append(part)
            size += len(part.encode())
            if size > ITEM_BYTES_MAX:
                return None
    except (ValueError, RecursionError):  # also half a surrogate pair, which only an escape can write
        return None
    return "".join(parts)


def _size(text: Any) -> int:
    return len(text.encode())


_INDENTING: Final = json.JSONEncoder(ensure_ascii=False, indent=2)
