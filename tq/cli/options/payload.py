"""Reads a payload from an argument, a file or standard input, and rejects one that cannot be what the user meant.

Handlers can accept any bytes. Tasks defined with ``@app.task`` expect a JSON object of arguments, and are recognized by
the dot in their name (``module.function``).
"""

import json
import os
import sys
from contextlib import nullcontext
from pathlib import Path

from tq import limits
from tq.cli.base import EXIT_USAGE, fail
from tq.cli.console import print_message
from tq.errors import PayloadTooLarge
from tq.util.confusables import find_confusable
lazy from tq.util.user_files import decode_text

JSON = "application/json"
READ_BYTES_MAX = 8 * limits.PAYLOAD_BYTES_MAX
"""More than the payload limit is read, because UTF-16 and indented JSON can shrink when they are converted."""
BYTE_ORDER_MARKS = (b"\xef\xbb\xbf", b"\xff\xfe", b"\xfe\xff")
"""The byte-order marks of UTF-8 (which Windows programs write) and UTF-16."""


def read_payload(text: str, type: str, content_type: str | None, *, checks_json: bool = True) -> bytes:
    """Read a task payload given as ``TEXT``, ``@FILE`` or ``-`` (standard input). Exits if it is invalid."""
    data = _read_bytes(text)
    is_json = content_type is None or content_type.partition(";")[0].strip().lower() == JSON
    data = _strip_bom(data) if is_json else data
    if (text.startswith("@") or text == "-") and not (data.strip() if is_json else data):
        source = "standard input" if text == "-" else text[1:]
        fail(f"{source} is empty. To submit a task without arguments, omit the payload", EXIT_USAGE)
    if is_json and checks_json and (problem := _find_problem(text, data, type, is_declared=content_type is not None)):
        fail(problem, EXIT_USAGE)
    return data


def _find_problem(text: str, data: bytes, type: str, *, is_declared: bool) -> str | None:
    if not (problem := _describe_json_error(data)):
        if data.lstrip().startswith(b"{") or not data or not _is_python_task(type):
            return None
        problem = "is valid JSON, but not an object of arguments"
    # Other task types may accept plain text, unless the data is declared as JSON or starts like JSON.
    is_file = text[:1] not in ("@", "-") and os.path.isfile(text)
    if not is_declared and not _is_python_task(type) and data.lstrip()[:1] not in (b"{", b"["):
        if is_file:  # The handler may expect a file's name.
            print_message(f"the payload is the literal string {text!r}. To send that file, use --payload @{text}")
        return None
    if is_file:
        return f"the payload is the literal string {text!r}. To send the contents of that file, use --payload @{text}"
    if len(data.strip().splitlines()) > 1 and not any(
        map(_describe_json_error, filter(bytes.strip, data.splitlines()))
    ):
        return "the payload has several JSON values, but this command submits one task. Run it once for each line"
    example = """ such as '{"name": "value"}'""" if _is_python_task(type) else ""
    return f"the payload {problem}. Pass JSON{example}, or set `--content-type`"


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
    except ValueError, RecursionError:
        return "cannot be parsed as JSON"
    return ""
