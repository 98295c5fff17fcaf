"""Secrets that somebody has pasted where none belongs (``tq/util/redact.py``): they would stand in the log, in backups,
and on the pages of others.

What names something is refused before anything is written. What a worker says of an attempt, or of itself, is masked:
it must not be lost. Payloads and results are the user's.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, Final, get_args, get_type_hints

import attrs

from tq.errors import TqError, check_leak
from tq.model import task_spec
from tq.protocol import messages as m
from tq.protocol.codec import MESSAGES, REQUEST_TYPE_MAX
from tq.util.redact import mask_secrets

EXEMPT_MESSAGES: Final = frozenset(
    {
        m.Hello,
        m.Keys,
        m.DeclareCrons,
        m.TaskResult,
        m.Progress,
        m.Checkpoint,
        m.Remember,
        m.Heartbeat,
        m.GiveUp,
        m.Settle,
    }
)
"""They have a secret where it belongs, are judged by item, or are masked."""
WORKER_INFO_FIELD: Final = "info"
"""What a worker says of itself."""
NON_TEXT_TYPES: Final = frozenset({int, bool, bytes, type(None)})
_SECRET_PREFIXES: Final = (b"tq_", b"tql_")
_SECRET_CANDIDATE: Final = re.compile(rb"tql?_[0-9A-Za-z_]{30,}")


def check_message(message: m.Message) -> None:
    """Raises InvalidRequest: something in it is named by a secret."""
    for name in _TEXT_FIELDS.get(type(message), ()):
        check_text(getattr(message, name))


def check_specs(specs: Sequence[bytes]) -> dict[int, TqError]:
    """By place, what is wrong with such tasks."""
    return {
        place: error
        for place, raw in enumerate(specs)
        if (_SECRET_PREFIXES[0] in raw or _SECRET_PREFIXES[1] in raw) and (error := _scan_spec(raw)) is not None
    }


def mask_values(info: Mapping[str, Any]) -> dict[str, Any]:
    """Of a worker, what it says of itself."""
    return {name: mask_secrets(value) if isinstance(value, str) else value for name, value in info.items()}


def check_text(value: Any) -> None:
    """Of a text, or of all that are in it. Raises InvalidRequest."""
    if isinstance(value, str):
        check_leak(value)
    elif isinstance(value, dict):
        for name, item in value.items():
            check_text(name)
            check_text(item)
    elif isinstance(value, list | tuple):
        for item in value:
            check_text(item)


def _scan_spec(raw: bytes) -> TqError | None:
    if not _SECRET_CANDIDATE.search(raw):
        return None
    try:
        payload = task_spec.parse(raw).payload
        for found in _SECRET_CANDIDATE.findall(
            b" ".join(raw.split(payload, 1)) if _SECRET_CANDIDATE.search(payload) else raw
        ):
            check_leak(found.decode())
    except TqError as error:
        return error
    return None


def _text_fields(kind: type[m.Message]) -> tuple[str, ...]:
    hints = get_type_hints(kind)
    names = [field.name for field in attrs.fields(kind)]
    return tuple([name for name in names if name != WORKER_INFO_FIELD and _can_contain_text(hints[name])])


def _can_contain_text(hint: Any) -> bool:
    """``str``, ``dict``, a list of such, or of what is not said."""
    if hint in NON_TEXT_TYPES:
        return False
    inner = get_args(hint)
    return any(map(_can_contain_text, inner)) if inner else True


_TEXT_FIELDS: Final = {
    kind: _text_fields(kind)
    for type_, kind in MESSAGES.items()
    if type_ <= REQUEST_TYPE_MAX and kind not in EXEMPT_MESSAGES
}
"""The fields of each request that can have texts."""
