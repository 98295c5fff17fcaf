"""Rejects requests that contain a tq secret where none belongs, for example as a queue name.

Such a secret would end up in the Raft log, in backups and in other users' web UI. Requests are checked before anything
is written. Text that workers report about an attempt or about themselves is masked instead, because it must not be
lost. Payloads and results belong to the user and are not scanned. ``util/redact.py`` defines what a secret looks like.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from operator import attrgetter
from typing import Any, Final, get_args, get_type_hints

import attrs

from tq.errors import TqError, check_leak
from tq.model import task_spec
from tq.protocol import messages as m
from tq.protocol.codec import MESSAGES, REQUEST_TYPES
from tq.util.redact import mask_secrets

EXEMPT_MESSAGES: Final = frozenset(
    {
        m.Hello,
        m.Keys,
        m.DeclareCrons,
        m.TaskResult,
        m.Progress,
        m.Checkpoint,
        m.AppendSteps,
        m.Heartbeat,
        m.GiveUp,
        m.Settle,
    }
)
"""Requests that legitimately contain a secret, or whose handlers check or mask their items individually."""
WORKER_INFO_FIELD: Final = "info"
"""The field in which a worker describes itself. It is masked instead of checked."""
NON_TEXT_TYPES: Final = frozenset({int, bool, bytes, type(None)})
_COLLECTIONS: Final = (list, tuple, dict)
_SECRET_CANDIDATE: Final = re.compile(rb"tql?_[0-9A-Za-z_]{30,}")


def check_message(message: m.Message) -> None:
    """Raise InvalidRequest if a text field of the request contains a secret."""
    if (get_fields := _find_text_fields(message.TYPE)) and any(values := get_fields(message)):
        check_text(values)


def check_specs(specs: Sequence[bytes]) -> dict[int, TqError]:
    """Return an error, by position, for each encoded task that contains a secret outside its payload."""
    if not any(map(_SECRET_CANDIDATE.search, specs)):
        return {}
    return {position: error for position, raw in enumerate(specs) if (error := _scan_spec(raw)) is not None}


def mask_values(info: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of the mapping with secrets masked in its string values."""
    return {name: mask_secrets(value) if isinstance(value, str) else value for name, value in info.items()}


def check_text(value: Any) -> None:
    """Raise InvalidRequest if a string, or any string nested in a collection, contains a secret."""
    pending = [value]
    for item in pending:  # The list grows during the loop, which is faster than recursion for a large manifest.
        if isinstance(item, str):
            check_leak(item)
        elif isinstance(item, _COLLECTIONS):
            pending += item.items() if isinstance(item, dict) else filter(None, item)


def _scan_spec(raw: bytes) -> TqError | None:
    """Return an error if an encoded task contains a secret outside its payload.

    The payload belongs to the user, so it is cut out before the search. A malformed task that seems to contain a secret
    yields its parsing error.
    """
    if not _SECRET_CANDIDATE.search(raw):
        return None
    try:
        payload = task_spec.parse(raw).payload
        for candidate in _SECRET_CANDIDATE.findall(
            b" ".join(raw.split(payload, 1)) if _SECRET_CANDIDATE.search(payload) else raw
        ):
            check_leak(candidate.decode())
    except TqError as error:
        return error
    return None


@cache
def _find_text_fields(type_: int) -> Callable[[m.Message], tuple[Any, ...]] | None:
    """Return a function that returns the fields of a request that can contain text, or None if it has no such field.

    A worker's self-description (``WORKER_INFO_FIELD``) is left out, because secrets in it are masked instead of
    rejected.
    """
    message_class = MESSAGES[type_]
    if type_ not in REQUEST_TYPES or message_class in EXEMPT_MESSAGES:
        return None
    hints = get_type_hints(message_class)
    names = [field.name for field in attrs.fields(message_class)]
    names = [name for name in names if name != WORKER_INFO_FIELD and _can_contain_text(hints[name])]
    return None if not names else attrgetter(*names) if len(names) > 1 else lambda message: (getattr(message, *names),)


def _can_contain_text(hint: Any) -> bool:
    """Return whether a value with this type hint can contain text. An unspecific hint such as ``Any`` can."""
    if hint in NON_TEXT_TYPES:
        return False
    arguments = get_args(hint)
    return any(map(_can_contain_text, arguments)) if arguments else True
