"""What a task was called with, on one line: out of the first bytes of its payload, and without keys of tq."""

from __future__ import annotations

import json
from typing import Final

from tq import limits
from tq.client import celery_tasks
from tq.util.redact import mask_secrets

CHARS_MAX: Final = 200
ELLIPSIS: Final = "…"


def preview_arguments(payload: bytes, key: str | None = None) -> str:
    """As one would write the call: ``to='ana', n=3``. Of what is no call its text; empty: it has none.
    key: of a promise."""
    start = payload[: limits.LIST_PAYLOAD_BYTES_MAX]
    headers = celery_tasks.parse_headers(start)
    text = _format_call(start) if headers is None else celery_tasks.format_arguments(headers)
    if key is not None:
        text = f"key={key!r}" + (f", {text}" if text else "")
    line = mask_secrets(" ".join(text.encode(errors="replace").decode().split()))
    return line if len(line) <= CHARS_MAX else line[: CHARS_MAX - 1] + ELLIPSIS


def _format_call(start: bytes) -> str:
    try:
        value = json.loads(start)
    except (RecursionError, ValueError):  # it is longer, or no JSON
        text = start.decode(errors="ignore")
        return text if text.encode() == start[: len(text.encode())] and "\0" not in text else ""
    if isinstance(value, dict):
        return ", ".join([f"{name}={item!r}" for name, item in value.items()])
    return start.decode()
