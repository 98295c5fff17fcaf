"""Untrusted text on a terminal: escaping for display, and suggested commands that can be pasted into a shell."""

import re
import shlex
from collections.abc import Callable
from typing import Final

INVISIBLE: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\u00ad\u061c\u200b-\u200f\u2028-\u202e\u2060-\u206f\ufeff]")
"""Characters that a terminal interprets or hides. They would be lost when a command is copied into a shell."""
COLOUR: Final = re.compile(r"(\x1b\[[0-9;]*m)")
OPTION: Final = re.compile(r"--?[\w-]+[ =]$")


def command(template: str, *values: object) -> str:
    """Fill each ``{}`` of a suggested command with a shell-quoted value: ``command("tq queues resume {}", name)``.

    A positional value that starts with a dash is moved to the end, after ``--``, so that it is not parsed as an option.
    """
    first, *rest = template.split("{}")
    text, operands = first, ""
    for value, following in zip(map(str, values), rest, strict=True):
        # The value is positional unless the text before it ends with an option, such as --queue.
        if value.startswith("-") and not OPTION.search(text):
            text, operands = text.rstrip(), f"{operands} {quote(value)}"
        else:
            text += quote(value)
        text += following
    return f"{text.rstrip()} --{operands}" if operands else text


def quote(text: str) -> str:
    """Quote the text as one shell word, using ``$'...'`` if it contains invisible characters."""
    if not INVISIBLE.search(text):
        return shlex.quote(text)
    escaped = INVISIBLE.sub(_shell_escape, text.replace("\\", "\\\\").replace("'", "\\'"))
    return f"$'{escaped}'"


def escape_controls(text: str, *, keep_colours: bool = False) -> str:
    """Replace control characters and invisible characters with escape sequences. Line feeds and tabs are kept.

    With ``keep_colours``, terminal colour codes are kept too. They are the odd-numbered parts of the split text.
    """
    if keep_colours:
        return "".join(part if index % 2 else escape_controls(part) for index, part in enumerate(COLOUR.split(text)))
    return _replace_invisible(text, lambda char: repr(char)[1:-1])


def escape_json_controls(text: str) -> str:
    """Replace control characters and invisible characters in a JSON document with Unicode escapes.

    The document stays valid, because apart from whitespace, such characters can only appear inside its strings.
    """
    return _replace_invisible(text.replace("\r", " "), lambda char: f"\\u{ord(char):04x}")


def _replace_invisible(text: str, escape: Callable[[str], str]) -> str:
    # `re.sub` would hold one string for each match, which is 70 times the size of a binary text.
    found = {match[0] for match in INVISIBLE.finditer(text)} - {"\n", "\t"}
    return text.translate({ord(char): escape(char) for char in found}) if found else text


def _shell_escape(match: re.Match[str]) -> str:
    code = ord(match[0])
    return f"\\x{code:02x}" if code < 0x80 else f"\\u{code:04x}"
