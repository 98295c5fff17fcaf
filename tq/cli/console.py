"""Writes results to standard output and messages to standard error, in any terminal, pipe or locale.

A character that the output encoding lacks is written as its closest ASCII equivalent or as an escape sequence, and
never causes an error. Output to a standard stream that was closed (``>&-``) is discarded.
"""

import atexit
import codecs
import os
import re
import shutil
import sys
import textwrap
from contextvars import ContextVar
from typing import Any, Final

import typer

from tq.util.redact import create_argument_mask
from tq.util.shell_quote import escape_controls, escape_json_controls
from tq.util.suggested_commands import address_commands
lazy from tq.protocol.addresses import is_embedded

ASCII_FALLBACKS: Final = {"…": "...", "█": "#", "▓": "=", "░": "-", "–": "-", "’": "'", "“": '"', "”": '"', "\xa0": " "}
"""ASCII replacements for the characters that tq draws and for typographic punctuation."""
ERROR_HANDLER_NAME: Final = "tq.nearest"

BROKERS: Final[ContextVar[str | None]] = ContextVar("tq_cli_brokers", default=None)
"""The address that the running command uses. The commands that its messages suggest must reach the same queue."""

sanitize: Final = escape_controls
"""Escapes control characters. Piped output is escaped too, because it often ends up on a terminal."""
sanitize_json: Final = escape_json_controls


def _replace_unencodable(error: UnicodeError) -> tuple[str | bytes, int]:
    """Replace characters that the output encoding lacks. This is a codec error handler."""
    assert isinstance(error, UnicodeEncodeError)
    unencodable = error.object[error.start : error.end]
    return "".join(
        ASCII_FALLBACKS.get(char) or char.encode("ascii", "backslashreplace").decode() for char in unencodable
    ), error.end


codecs.register_error(ERROR_HANDLER_NAME, _replace_unencodable)


def prepare_streams() -> None:
    """Reopen closed standard streams on /dev/null, set up encoding fallbacks, and mask secrets on standard error.

    Call this before writing anything, and before a socket can take the descriptor of a closed stream.
    """
    for descriptor, name in enumerate(("stdin", "stdout", "stderr")):
        if getattr(sys, name) is None:
            # Write-only, so that reading fails instead of returning an empty payload.
            opened = os.open(os.devnull, os.O_WRONLY)
            if opened != descriptor:
                os.dup2(opened, descriptor)
                os.close(opened)
            os.set_inheritable(descriptor, True)
            setattr(sys, name, os.fdopen(descriptor, "w" if descriptor else "r", encoding="utf-8", closefd=False))
    for stream in (sys.stdout, sys.stderr):
        reconfigure: Any = getattr(stream, "reconfigure", None)
        if reconfigure is not None:
            reconfigure(errors=ERROR_HANDLER_NAME)
    write, mask = sys.stderr.write, create_argument_mask(sys.argv[1:])
    # Error messages can quote a secret that the user typed.
    sys.stderr.write = lambda text: write(mask(text))  # type: ignore[method-assign]


def echo(text: str = "", *, nl: bool = True, err: bool = False, raw: bool = False) -> None:
    """Write and flush a line, escaping control characters.

    Pass ``raw`` for text with colours or cursor movement. The caller must then sanitize any untrusted parts.
    """
    stream = sys.stderr if err else sys.stdout
    text = text if raw else sanitize(text)
    stream.write(f"{text}\n" if nl else text)
    stream.flush()


def echo_line(text: str) -> None:
    """Write exactly one line, whatever the names and messages in it contain."""
    echo(escape_line(text))


def echo_advice(text: str) -> None:
    """Write one line of tq's own words, which may suggest a command."""
    echo_line(with_address(text))


def uses_embedded_queue() -> bool:
    """Return whether the running command's address is that of an embedded queue."""
    return is_embedded(BROKERS.get())


def with_address(text: str) -> str:
    """Add an embedded queue's address to the commands in a message. Never pass a task's data."""
    return address_commands(text, BROKERS.get())


def echo_fields(*fields: str) -> None:
    """Write one line of tab-separated fields."""
    echo("\t".join(map(escape_line, fields)))


def echo_bytes(data: bytes) -> None:
    """Write bytes unchanged, such as a task's result."""
    sys.stdout.flush()
    sys.stdout.buffer.write(data)
    sys.stdout.buffer.flush()


def can_encode(text: str) -> bool:
    """Return whether the encoding of standard output supports every character in ``text``."""
    try:
        text.encode(sys.stdout.encoding or "utf-8")
    except UnicodeEncodeError:
        return False
    return True


def print_message(text: str) -> None:
    """Write a message to standard error, wrapped to the terminal's width."""
    text = sanitize(with_address(text))
    if sys.stderr.isatty():
        text = wrap_text(text, shutil.get_terminal_size()[0])
    try:
        echo(text, err=True)
    except OSError:  # A failure to write a message must neither abort the command nor change its exit code.
        atexit.unregister(close_output)  # Repeated failures must not accumulate exit handlers.
        atexit.register(close_output, 2)


def escape_line(text: str) -> str:
    """Escape a value so that it cannot begin another line or another field."""
    return sanitize(text).replace("\n", "\\n").replace("\t", " ")


def wrap_text(text: str, width: int, indent: int = 0) -> str:
    """Wrap text between words, never inside an ID. Continuation lines are indented by ``indent`` spaces."""
    lines = text.split("\n")
    return "\n".join(_wrap_line(line, max(20, width), indent) if len(line) > width else line for line in lines)


def _wrap_line(line: str, width: int, indent: int) -> str:
    """Wrap one line. A command in backticks is never split, so that it can be copied.

    Spaces inside backticks are temporarily replaced with NUL characters, at which ``textwrap`` does not break.
    """
    glued = re.sub(r"`[^`]*`", lambda command: command[0].replace(" ", "\0"), line)
    return textwrap.fill(glued, width, subsequent_indent=" " * indent, **_WRAP_OPTIONS).replace("\0", " ")


_WRAP_OPTIONS: dict[str, Any] = {
    "break_long_words": False,
    "break_on_hyphens": False,
    "drop_whitespace": True,
    "replace_whitespace": False,
}

_WRITERS: Final = (echo.__code__, echo_bytes.__code__, typer.echo.__code__)


def is_output_error(error: OSError) -> bool:
    """Return whether an error came from writing the command's output, judging by the last frame of its traceback."""
    trace = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    return trace is not None and trace.tb_frame.f_code in _WRITERS


def close_output(descriptor: int = 1) -> None:
    """Redirect standard output or error to /dev/null, so that flushing it at exit cannot fail again."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), descriptor)
