"""Reads a payload from an argument, a file or standard input, and warns if its task is likely to reject it.

Handlers can accept any bytes, so a payload is never rejected for its content. Tasks defined with ``@app.task`` expect a
JSON object of arguments, and are recognized by the dot in their name (``module.function``).
"""

from __future__ import annotations

import json
import os
import sys
from contextlib import nullcontext
from pathlib import Path

import attrs

from tq import limits
from tq.cli.base import EXIT_USAGE, fail
from tq.cli.console import print_message
from tq.errors import PayloadTooLarge
from tq.util.confusables import find_confusable

JSON = "application/json"
READ_BYTES_MAX = 8 * limits.PAYLOAD_BYTES_MAX
"""More than the payload limit is read, because UTF-16 and indented JSON can shrink when they are converted."""
BYTE_ORDER_MARKS = (b"\xef\xbb\xbf", b"\xff\xfe", b"\xfe\xff")
"""The byte-order marks of UTF-8 (which Windows programs write) and UTF-16."""


@attrs.frozen
class Payload:
    """The bytes to send, and a warning if the task is likely to reject them."""

    data: bytes
    warning: str = ""


def read_payload(text: str, type: str, content_type: str | None) -> Payload:
    """Read a task payload given as ``TEXT``, ``@FILE`` or ``-`` (standard input).

    A likely mistake, such as invalid JSON, only adds a warning. A Python task expects a JSON object of arguments.
    """
    data = _read_bytes(text)
    if text.startswith("@") and not data:
        return Payload(data, f"{text[1:]} is empty, so the task has an empty payload")
    # The user declared another format, so the payload is not checked as JSON.
    if content_type is not None and content_type.partition(";")[0].strip().lower() != JSON:
        return Payload(data)
    data = _strip_bom(data)
    problem = _describe_json_error(data)
    if not problem:
        is_object = data.lstrip().startswith(b"{") or not data
        if is_object or not _is_python_task(type):
            return Payload(data)
        problem = "is valid JSON, but not an object of arguments"
    # The user probably meant the file's contents and forgot the "@".
    if text[:1] not in ("@", "-") and os.path.isfile(text):
        return Payload(
            data,
            f"the payload is the literal string {text!r}. To send the contents of that file, use --payload @{text}",
        )
    # Other task types may accept plain text, so warn only if the data is declared as JSON or starts like JSON.
    if content_type is None and not _is_python_task(type) and data.lstrip()[:1] not in (b"{", b"["):
        return Payload(data)
    example = """ such as '{"name": "value"}'""" if _is_python_task(type) else ""
    return Payload(data, f"the payload {problem}, so {type} may reject it. Pass JSON{example}, or set --content-type")


def read_json(text: str) -> bytes:
    """Read JSON given as ``TEXT``, ``@FILE`` or ``-``, and re-encode it without white space. Exits if it is invalid."""
    data = _strip_bom(_read_bytes(text))
    problem = _describe_json_error(data) if data else "is empty"
    if problem:
        fail(f"the value {problem}. Pass JSON, with strings in double quotes, such as '\"yes\"'", EXIT_USAGE)
    return json.dumps(json.loads(data), ensure_ascii=False, separators=(",", ":")).encode()


def _is_python_task(type: str) -> bool:
    """Return whether a task type looks like that of an ``@app.task`` function, which is named ``module.function``."""
    return "." in type


def _read_bytes(text: str) -> bytes:
    if text == "@":
        fail("a file name must follow @, as in --payload @month.json", EXIT_USAGE)
    if text != "-" and not text.startswith("@"):
        try:
            return text.encode()
        except UnicodeEncodeError:  # The shell passed bytes that are not valid text.
            return os.fsencode(text)
    if text == "-" and sys.stdin.isatty():
        print_message("reading the payload from standard input. Press Ctrl-D on an empty line to finish")
    source = "standard input" if text == "-" else text[1:]
    try:
        with nullcontext(sys.stdin.buffer) if text == "-" else Path(source).expanduser().open("rb") as file:
            data = file.read(READ_BYTES_MAX + 1)
    except (OSError, ValueError, RuntimeError) as error:  # RuntimeError means an unknown ~user.
        fail(f"cannot read the payload from {source}: {getattr(error, 'strerror', None) or error}")
    if len(data) > READ_BYTES_MAX:
        raise PayloadTooLarge(
            f"{source} has more than {READ_BYTES_MAX // limits.MIB} MiB, but the limit for a payload is "
            f"{limits.PAYLOAD_BYTES_MAX // limits.MIB} MiB. Store the data elsewhere, and pass a reference to it"
        )
    return data


def _strip_bom(data: bytes) -> bytes:
    """Convert JSON with a byte-order mark to plain UTF-8. Return any other data unchanged."""
    if not data.startswith(BYTE_ORDER_MARKS):
        return data
    from tq.util.user_files import decode_text

    try:
        text = decode_text(data)
        json.loads(text)
    except ValueError:
        return data
    return text.encode()


def _reject_constant(name: str) -> None:
    raise ValueError(name)  # Python accepts NaN and Infinity, but JSON does not.


def _describe_json_error(data: bytes) -> str:
    """Return why ``data`` is not valid JSON, or an empty string if it is valid or empty."""
    if not data:
        return ""
    try:
        json.loads(data.decode(), parse_constant=_reject_constant)
    except UnicodeDecodeError as error:
        return f"is not valid UTF-8 (at byte {error.start + 1})"
    except json.JSONDecodeError as error:
        # Name a character that only looks like ASCII, such as a typographic quote, because it is hard to spot.
        if character := find_confusable(data.decode()[error.pos : error.pos + 1]):
            return f"is not valid JSON (it contains {character})"
        return f"is not valid JSON ({error.msg}, line {error.lineno}, column {error.colno})"
    except (ValueError, RecursionError):
        return "cannot be parsed as JSON"
    return ""
