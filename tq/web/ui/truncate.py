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
ELLIPSIS: Final = "…"


class Truncator:
    """Of one page: what comes first has the most room."""

    def __init__(self) -> None:
        self._remaining_bytes = PAGE_BYTES_MAX

    def __call__(self, text: str, most: int = ITEM_BYTES_MAX) -> Markup:
        """As much of it as there is room for."""
        room = min(most, self._remaining_bytes)
        kept = text[:room]
        while (size := _count_bytes(escape(kept))) > room:
            kept = kept[: len(kept) * room // size]
        self._remaining_bytes -= size
        return escape(kept) + (ELLIPSIS if len(kept) < len(text) else "")


def to_display_text(data: bytes, content_type: str | None) -> str | None:
    """The beginning of a payload or result, as text; None: it is none."""
    if content_type == JSON and len(data) <= ITEM_BYTES_MAX and (text := _indent_json(data)) is not None:
        return text
    try:
        text = data[:ITEM_BYTES_MAX].decode()
    except UnicodeDecodeError as error:
        if len(data) <= ITEM_BYTES_MAX or error.start < ITEM_BYTES_MAX - 4:  # not cut in the middle of a character
            return None
        text = data[: error.start].decode()
    return text if text.isprintable() or not any(mark < " " and mark not in "\t\r\n" for mark in text) else None


def to_editable_text(data: bytes, content_type: str | None) -> str | None:
    """The whole of it for a form, where one thing can be changed and all else stays. None: it is no text, too long, or
    has line ends of several kinds, which a browser makes one."""
    text = to_display_text(data, content_type) if len(data) <= ITEM_BYTES_MAX else None
    if text is not None and content_type == JSON and _parse_verbatim(text) != _parse_verbatim(data):
        text = to_display_text(data, None)
    if text is None or _count_bytes(escape(text)) > ITEM_BYTES_MAX or len(set(LINE_END.findall(text))) > 1:
        return None
    return text


LINE_END: Final = re.compile(r"\r\n|\r|\n")


def _parse_verbatim(text: str | bytes) -> Any:
    """Of JSON: ``1.50`` is not ``1.5``, and names that come twice stay two. None: it is none."""
    try:
        return json.loads(text, parse_float=str, parse_int=str, parse_constant=str, object_pairs_hook=tuple)
    except (ValueError, RecursionError):
        return None


def _indent_json(data: bytes) -> str | None:
    """None: it is no JSON, or would grow too long."""
    parts, size = [], 0
    try:
        for part in _INDENTING_ENCODER.iterencode(json.loads(data)):
            parts.append(part)
            size += len(part.encode())
            if size > ITEM_BYTES_MAX:
                return None
    except (ValueError, RecursionError):  # also half a surrogate pair, which only an escape can write
        return None
    return "".join(parts)


def _count_bytes(text: Any) -> int:
    return len(text.encode())


_INDENTING_ENCODER: Final = json.JSONEncoder(ensure_ascii=False, indent=2)
