"""Limits how many bytes of user data a page contains, whatever the shape of the data.

Pages reload every two seconds, and they link to the complete data. The limits apply to the rendered HTML rather than to
the stored data, because indentation and escaping can multiply its size.
"""

import json
import re
from typing import Any, Final

from markupsafe import Markup, escape

from tq import limits
from tq.model.task_spec import JSON

ITEM_BYTES_MAX: Final = 64 * limits.KIB
PAGE_BYTES_MAX: Final = 4 * ITEM_BYTES_MAX
ELLIPSIS: Final = "…"
OVERRIDE: Final = re.compile(r"[\u202a-\u202e\u2066-\u2069]")
"""The characters that set the direction of the text after them. They can make "$1900" read "0091$"."""


class Truncator:
    """Escapes and truncates text within the byte budget of one page. Earlier texts use the budget first."""

    def __init__(self) -> None:
        self._remaining_bytes = PAGE_BYTES_MAX

    def __call__(self, text: str, max_bytes: int = ITEM_BYTES_MAX) -> Markup:
        """Return the longest escaped prefix of ``text`` that fits, followed by an ellipsis if it is incomplete."""
        budget = min(max_bytes, self._remaining_bytes)
        text = escape_overrides(text[: budget + 1])
        prefix = text[:budget]
        while (size := _count_bytes(escape(prefix))) > budget:
            prefix = prefix[: len(prefix) * budget // size]  # Shorten it in proportion to the excess.
        self._remaining_bytes -= size
        return escape(prefix) + (ELLIPSIS if len(prefix) < len(text) else "")


def escape_overrides(text: str) -> str:
    return OVERRIDE.sub(lambda match: ascii(match[0])[1:-1], text)


def to_display_text(data: bytes, content_type: str | None) -> str | None:
    """Return the beginning of a payload or result as text, or None if it is binary. Small JSON data is indented."""
    if content_type == JSON and len(data) <= ITEM_BYTES_MAX and (text := _indent_json(data)) is not None:
        return text
    try:
        text = data[:ITEM_BYTES_MAX].decode()
    except UnicodeDecodeError as error:
        # The data is binary, unless the error comes from cutting a multi-byte character at the size limit.
        if len(data) <= ITEM_BYTES_MAX or error.start < ITEM_BYTES_MAX - 4:
            return None
        text = data[: error.start].decode()
    # Control characters other than tabs and line endings also show that the data is binary.
    has_controls = not text.isprintable() and any(character < " " and character not in "\t\r\n" for character in text)
    return None if has_controls else text


def to_editable_text(data: bytes, content_type: str | None) -> str | None:
    """Return a complete payload as text for a form, or None if editing it in a browser could corrupt it.

    JSON is indented only if that preserves its numbers and duplicate keys exactly. Data cannot be edited if it is
    binary or too long. It also cannot be edited if it mixes line endings, which a browser would normalize.
    """
    text = to_display_text(data, content_type) if len(data) <= ITEM_BYTES_MAX else None
    if text is not None and content_type == JSON and _parse_verbatim(text) != _parse_verbatim(data):
        # Indenting has changed the JSON. Without a content type, the data is returned as plain text.
        text = to_display_text(data, None)
    if text is None or _count_bytes(escape(text)) > ITEM_BYTES_MAX or len(set(LINE_END.findall(text))) > 1:
        return None
    return text


LINE_END: Final = re.compile(r"\r\n|\r|\n")


def _parse_verbatim(text: str | bytes) -> Any:
    """Parse JSON so that ``1.50`` differs from ``1.5`` and duplicate keys are kept. Returns None if it is invalid."""
    try:
        return json.loads(text, parse_float=str, parse_int=str, parse_constant=str, object_pairs_hook=tuple)
    except ValueError, RecursionError:
        return None


def _indent_json(data: bytes) -> str | None:
    """Return JSON data with indentation, or None if it is invalid or the result would be too long."""
    parts, size = [], 0
    try:
        for part in _INDENTING_ENCODER.iterencode(json.loads(data)):
            parts.append(part)
            size += len(part.encode())
            if size > ITEM_BYTES_MAX:
                return None
    except ValueError, RecursionError:  # This includes lone surrogates, which UTF-8 cannot encode.
        return None
    return "".join(parts)


def _count_bytes(text: Any) -> int:
    return len(text.encode())


_INDENTING_ENCODER: Final = json.JSONEncoder(ensure_ascii=False, indent=2)
