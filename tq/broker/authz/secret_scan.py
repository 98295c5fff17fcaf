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
from tq.util.redact import masked

ELSEWHERE: Final = frozenset(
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
INFO: Final = "info"
"""What a worker says of itself."""
NEVER_TEXT: Final = frozenset({int, bool, bytes, type(None)})
_MARKS: Final = (b"tq_", b"tql_")
_LONG: Final = re.compile(rb"tql?_[0-9A-Za-z_]{30,}")


def check(message: m.Message) -> None:
    """Raises InvalidRequest: something in it is named by a secret."""
    for name in _TEXTS.get(type(message), ()):
        check_text(getattr(message, name))


def check_specs(specs: Sequence[bytes]) -> dict[int, TqError]:
    """By place, what is wrong with such tasks."""
    return {
        place: error
        for place, raw in enumerate(specs)
        if (_MARKS[0] in raw or _MARKS[1] in raw) and (error := _of_spec(raw)) is not None
    }


def without(info: Mapping[str, Any]) -> dict[str, Any]:
    """Of a worker, what it says of itself."""
    return {name: masked(value) if isinstance(value, str) else value for name, value in info.items()}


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


def _of_spec(raw: bytes) -> TqError | None:
    if not _LONG.search(raw):
        return None
    try:
        payload = task_spec.parse(raw).payload
        for found in _LONG.findall(b" ".join(raw.split(payload, 1)) if _LONG.search(payload) else raw):
            check_leak(found.decode())
    except TqError as error:
        return error
    return None


def _texts_of(kind: type[m.Message]) -> tuple[str, ...]:
    hints = get_type_hints(kind)
    names = [field.name for field in attrs.fields(kind)]
    return tuple([name for name in names if name != INFO and _has_text(hints[name])])


def _has_text(hint: Any) -> bool:
    """``str``, ``dict``, a list of such, or of what is not said."""
    if hint in NEVER_TEXT:
        return False
    inner = get_args(hint)
    return any(map(_has_text, inner)) if inner else True


_TEXTS: Final = {
    kind: _texts_of(kind) for type_, kind in MESSAGES.items() if type_ <= REQUEST_TYPE_MAX and kind not in ELSEWHERE
}
"""The fields of each request that can have texts."""
