"""Untrusted text on a terminal: escaping for display, and suggested commands that can be pasted into a shell."""

from __future__ import annotations

import re
import shlex
from typing import Final

INVISIBLE: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\u00ad\u061c\u200b-\u200f\u2028-\u202e\u2060-\u206f\ufeff]")
"""What a terminal obeys, or does not show: it would be lost on the way from there into the shell."""
COLOUR: Final = re.compile(r"(\x1b\[[0-9;]*m)")
OPTION: Final = re.compile(r"--?[\w-]+[ =]$")


def command(template: str, *values: object) -> str:
    """``command("tq queues resume {}", name)``: each value is one word behind it, and no option."""
    first, *others = template.split("{}")
    text, last = first, ""
    for value, following in zip(map(str, values), others, strict=True):
        if value.startswith("-") and not OPTION.search(text):
            text, last = text.rstrip(), f"{last} {quote(value)}"  # behind all options
        else:
            text += quote(value)
        text += following
    return f"{text.rstrip()} --{last}" if last else text


def quote(text: str) -> str:
    """As one word of a shell."""
    if not INVISIBLE.search(text):
        return shlex.quote(text)
    escaped = INVISIBLE.sub(_shell_escape, text.replace("\\", "\\\\").replace("'", "\\'"))
    return f"$'{escaped}'"


def escape_controls(text: str, *, keep_colours: bool = False) -> str:
    """Replace control characters and invisible characters with their codes. Line feeds and tabs stay."""
    if keep_colours:
        return "".join(part if at % 2 else escape_controls(part) for at, part in enumerate(COLOUR.split(text)))
    return INVISIBLE.sub(lambda found: found[0] if found[0] in "\n\t" else repr(found[0])[1:-1], text)


def escape_json_controls(text: str) -> str:
    """Escape the same characters in a JSON document. Apart from whitespace, they can only appear inside strings."""
    return INVISIBLE.sub(
        lambda found: found[0] if found[0] in "\n\t" else f"\\u{ord(found[0]):04x}", text.replace("\r", " ")
    )


def _shell_escape(found: re.Match[str]) -> str:
    code = ord(found[0])
    return f"\\x{code:02x}" if code < 0x80 else f"\\u{code:04x}"
