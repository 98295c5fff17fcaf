"""Where answers and messages are written, whatever the terminal, the pipe or the locale is like.

A character that the other side lacks is written as its nearest in ASCII, or as its code; it never ends a command. A
standard stream that was closed (``>&-``) takes what is written, and keeps nothing.
"""

from __future__ import annotations

import codecs
import os
import re
import shutil
import sys
import textwrap
from contextlib import suppress
from typing import Any, Final

import typer

from tq.util.redact import mask_secrets
from tq.util.shell_quote import escape_controls, escape_json_controls

ASCII_FALLBACKS: Final = {"…": "...", "█": "#", "▓": "=", "░": "-", "–": "-", "’": "'", "“": '"', "”": '"', "\xa0": " "}
"""For encodings without them: of what tq draws itself, and what word processors make of quotes."""
ERROR_HANDLER_NAME: Final = "tq.nearest"

sanitize: Final = escape_controls
"""Applied in pipes too, because they often end on a terminal."""
sanitize_json: Final = escape_json_controls


def _replace_unencodable(error: UnicodeError) -> tuple[str | bytes, int]:
    assert isinstance(error, UnicodeEncodeError)
    lacking = error.object[error.start : error.end]
    return "".join(
        ASCII_FALLBACKS.get(mark) or mark.encode("ascii", "backslashreplace").decode() for mark in lacking
    ), error.end


codecs.register_error(ERROR_HANDLER_NAME, _replace_unencodable)


def prepare_streams() -> None:
    """Before anything is written, and before a socket can take the place of a stream that was closed."""
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        if getattr(sys, name) is None:
            opened = os.open(os.devnull, os.O_WRONLY)  # so that reading fails, and gives no empty payload
            if opened != number:
                os.dup2(opened, number)
                os.close(opened)
            os.set_inheritable(number, True)
            setattr(sys, name, os.fdopen(number, "w" if number else "r", encoding="utf-8", closefd=False))
    for stream in (sys.stdout, sys.stderr):
        reconfigure: Any = getattr(stream, "reconfigure", None)
        if reconfigure is not None:
            reconfigure(errors=ERROR_HANDLER_NAME)
    write = sys.stderr.write
    sys.stderr.write = lambda text: write(mask_secrets(text))  # type: ignore[method-assign]  # errors repeat what was typed


def echo(text: str = "", *, nl: bool = True, err: bool = False, raw: bool = False) -> None:
    """A line. It is out when this returns. is_drawn: it has colours, or moves the cursor,
    and what others said in it is ``safe`` already."""
    stream = sys.stderr if err else sys.stdout
    text = text if raw else sanitize(text)
    stream.write(f"{text}\n" if nl else text)
    stream.flush()


def echo_line(text: str) -> None:
    """Write exactly one line, whatever the names and messages in it contain."""
    echo(escape_line(text))


def echo_fields(*fields: str) -> None:
    """Write one line of tab-separated fields."""
    echo("\t".join(map(escape_line, fields)))


def echo_bytes(data: bytes) -> None:
    """As they are: somebody's result."""
    sys.stdout.flush()
    sys.stdout.buffer.write(data)
    sys.stdout.buffer.flush()


def can_encode(text: str) -> bool:
    """Whether standard output can carry each character as itself."""
    try:
        text.encode(sys.stdout.encoding or "utf-8")
    except UnicodeEncodeError:
        return False
    return True


def print_message(text: str) -> None:
    """A message for the person, never part of the answer."""
    text = sanitize(text)
    if sys.stderr.isatty():
        text = wrap_text(text, shutil.get_terminal_size()[0])
    with suppress(OSError):  # a message that nobody can read is no reason to stop
        echo(text, err=True)


def escape_line(text: str) -> str:
    """Escape a value so that it cannot begin another line or another field."""
    return sanitize(text).replace("\n", "\\n").replace("\t", " ")


def wrap_text(text: str, width: int, indent: int = 0) -> str:
    """Lines of a terminal, broken between words; an id is a word. indent: of what a line does not hold, in cells."""
    lines = text.split("\n")
    return "\n".join(_wrap_line(line, max(20, width), indent) if len(line) > width else line for line in lines)


def _wrap_line(line: str, width: int, indent: int) -> str:
    """Wrap one line. A command in backticks is never split, so that it can be copied."""
    glued = re.sub(r"`[^`]*`", lambda command: command[0].replace(" ", "\0"), line)
    return textwrap.fill(glued, width, subsequent_indent=" " * indent, **_WRAP_OPTIONS).replace("\0", " ")


_WRAP_OPTIONS: dict[str, Any] = {
    "break_long_words": False, "break_on_hyphens": False, "drop_whitespace": True, "replace_whitespace": False,
}  # fmt: skip

_WRITERS: Final = (echo.__code__, echo_bytes.__code__, typer.echo.__code__)


def is_output_error(error: OSError) -> bool:
    """Whether it was raised where answers are written."""
    trace = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    return trace is not None and trace.tb_frame.f_code in _WRITERS


def close_output() -> None:
    """What was not written has nowhere to go, also at exit."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
