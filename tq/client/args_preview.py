"""What a task was called with, on one line: out of the first bytes of its payload, and without keys of tq."""

from __future__ import annotations

import json
from typing import Final

from tq import limits
from tq.client import celery_tasks
from tq.util.redact import masked

CHARS_MAX: Final = 200
CUT: Final = "…"


def arguments_of(payload: bytes, key: str | None = None) -> str:
    """As one would write the call: ``to='ana', n=3``. Of what is no call its text; empty: it has none.
    key: of a promise."""
    start = payload[: limits.LIST_PAYLOAD_BYTES_MAX]
    headers = celery_tasks.headers_of(start)
    text = _call(start) if headers is None else celery_tasks.arguments_of(headers)
    if key is not None:
        text = f"key={key!r}" + (f", {text}" if text else "")
    line = masked(" ".join(text.encode(errors="replace").decode().split()))
    return line if len(line) <= CHARS_MAX else line[: CHARS_MAX - 1] + CUT


def _call(start: bytes) -> str:
    try:
        value = json.loads(start)
    except (RecursionError, ValueError):  # it is longer, or no JSON
        text = start.decode(errors="ignore")
        return text if text.encode() == start[: len(text.encode())] and "\0" not in text else ""
    if isinstance(value, dict):
        return ", ".join([f"{name}={item!r}" for name, item in value.items()])
    return start.decode()
