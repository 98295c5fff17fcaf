"""Builds a one-line preview of a task's arguments from the start of its payload, with API key secrets masked."""

from __future__ import annotations

import json
from typing import Final

from tq import limits
from tq.client import celery_tasks
from tq.util.redact import mask_secrets

CHARS_MAX: Final = 200
ELLIPSIS: Final = "…"


def preview_arguments(payload: bytes, key: str | None = None) -> str:
    """Format a payload like the arguments of a call, such as ``to='ana', n=3``.

    Other payloads are shown as text, and binary ones as an empty string. ``key`` is a promise's key, which is shown
    first.

    A promise is a task that a client completes, such as an approval. Its key is the name by which the client finds it.
    """
    prefix = payload[: limits.LIST_PAYLOAD_BYTES_MAX]
    # The payload of a Celery task has headers that describe its arguments. For other payloads, this is None.
    headers = celery_tasks.parse_headers(prefix)
    text = _format_call(prefix) if headers is None else celery_tasks.format_arguments(headers)
    if key is not None:
        text = f"key={key!r}" + (f", {text}" if text else "")
    line = mask_secrets(" ".join(text.encode(errors="replace").decode().split()))
    return line if len(line) <= CHARS_MAX else line[: CHARS_MAX - 1] + ELLIPSIS


def _format_call(prefix: bytes) -> str:
    """Format a JSON object as keyword arguments.

    Return any other text as it is, and an empty string for binary data.
    """
    try:
        value = json.loads(prefix)
    except (RecursionError, ValueError):  # The payload is truncated or is not JSON.
        value = None
    if isinstance(value, dict):
        return ", ".join([f"{name}={item!r}" for name, item in value.items()])
    text = prefix.decode(errors="ignore")
    # The data is text if it has no NUL, and if decoding dropped bytes only at its end, where a character may be cut.
    return text if text.encode() == prefix[: len(text.encode())] and "\0" not in text else ""
