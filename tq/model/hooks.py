"""The formats of completion hooks, which are tasks that the broker submits when a *watched* task finishes."""

import json
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, Final, NamedTuple, TypedDict
from uuid import UUID

from tq import limits
from tq.errors import InvalidRequest, PayloadTooLarge
from tq.model.enums import FINAL_STATE_NAMES, HOOK_HEADER, STATE_NAMES
from tq.model.task_spec import Spec, encode_with, parse

HOOK_STATES: Final = tuple(name for name in STATE_NAMES if name in FINAL_STATE_NAMES)
"""The states that a hook can select."""
_ID_FIELD: Final = "id"
_ORDER_KEY_PREFIX: Final = "tq-hook:"
_TEMPLATE_FIELDS: Final = frozenset(
    {
        "type",
        "queue",
        "priority",
        "delay_ms",
        "timeout_ms",
        "deadline_ms",
        "retry",
        "tags",
        "headers",
        "result_ttl_ms",
        "undo_after_ms",
    }
)
_EMPTY_SPEC: Final = Spec(bytes(limits.ID_BYTES), "", b"")
_ID, _PAYLOAD, _CONTENT_TYPE, _HEADERS, _ORDER_KEY = map(
    Spec._fields.index, ("id", "payload", "content_type", "headers", "order_key")
)
_ID_OFFSET: Final = 2  # In an encoded task, the ID follows the array's header and its own.
_UUID_CHARS: Final = 36
_parse_template: Final = lru_cache(maxsize=64)(parse)


class HookDeclaration(NamedTuple):
    """A hook as a worker declares it.

    Attributes:
        type: The watched task type.
        queues: The queues in which that type is watched.
        states: The final states that trigger the hook.
        template: The encoded task to submit, with a zero ID and no payload.
    """

    type: str
    queues: list[str]
    states: list[str]
    template: bytes


class WatchedTask(NamedTuple):
    """The finished task for which a completion hook runs, as the hook's grant includes it. It has no dependencies."""

    log_index: int  # The entry after which the task was read.
    spec: bytes
    state: str
    reason: str | None
    result: list[Any] | None  # The content type and the bytes.
    error: list[str] | None  # None if the task has completed.

    @property
    def size_bytes(self) -> int:
        parts = [self.spec, *(self.result or ()), *map(str.encode, self.error or ())]
        return sum(map(len, parts))


class HookView(TypedDict):
    """The hook that applies to one task type in one queue. ``workers`` counts the sessions that declare it."""

    type: str
    queue: str
    hook: str
    hook_queue: str
    states: list[str]
    workers: int


def check_states(states: Sequence[object]) -> list[str]:
    """Return the distinct states in their canonical order. Raises ``InvalidRequest`` unless all are final states."""
    for state in states:
        if state not in HOOK_STATES:
            raise InvalidRequest.of("states", state, f"must be one of the final states {', '.join(HOOK_STATES)}")
    return [state for state in HOOK_STATES if state in states]


# Every worker of a fleet declares the same hooks, and neither a worker nor its cluster can have more than this.
@lru_cache(maxsize=min(limits.SESSION_TYPES_MAX, limits.HOOKS_MAX))
def check_template(template: bytes) -> Spec:
    """Parse a hook's encoded task. Raises a ``TqError`` if it is invalid, or has an option that could drop a hook."""
    if len(template) > limits.HOOK_TASK_BYTES_MAX:
        raise PayloadTooLarge(
            f"the hook's options take {len(template):,} bytes, but the limit is {limits.HOOK_TASK_BYTES_MAX:,}. Use "
            "fewer tags and headers",
            detail={"field": "hooks", "value": len(template), "bound": limits.HOOK_TASK_BYTES_MAX},
        )
    spec = parse(template)
    for field, value, default in zip(Spec._fields, spec, _EMPTY_SPEC, strict=True):
        if value != default and field not in _TEMPLATE_FIELDS:
            raise InvalidRequest.of(field, value, "a hook's task cannot have this option")
    return spec


def build_hook(template: bytes, id: bytes, watched_id: bytes) -> tuple[Spec, bytes]:
    """Return the hook task for a watched task, and its encoding."""
    digits = watched_id.hex()
    watched = f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"
    encoded = watched.encode().join(_split_encoding(template))
    return _fill_template(template, id, watched), encoded[:_ID_OFFSET] + id + encoded[_ID_OFFSET + limits.ID_BYTES :]


def _fill_template(template: bytes, id: bytes, watched: str) -> Spec:
    """Complete a template. All hooks of a watched task share an order key, so they never overlap."""
    spec = _parse_template(template)
    fields: list[Any] = list(spec)
    fields[_ID], fields[_PAYLOAD] = id, f'{{"{_ID_FIELD}":"{watched}"}}'.encode()
    fields[_CONTENT_TYPE], fields[_ORDER_KEY] = "application/json", _ORDER_KEY_PREFIX + watched
    fields[_HEADERS] = tuple(sorted({**dict(spec.headers), HOOK_HEADER: watched}.items()))
    return Spec._make(fields)


@lru_cache(maxsize=64)
def _split_encoding(template: bytes) -> list[bytes]:
    """Return the parts of an encoded hook around each occurrence of the watched task's ID.

    That ID has a fixed length, so it changes nothing else. Two encodings are compared, because a search for a
    placeholder could also match the template's own text.
    """
    zeros, ones = (encode_with(_fill_template(template, _EMPTY_SPEC.id, digit * _UUID_CHARS), ()) for digit in "01")
    starts = [at for at, (zero, one) in enumerate(zip(zeros, ones, strict=True)) if zero != one][::_UUID_CHARS]
    ends = [at + _UUID_CHARS for at in starts]
    return [zeros[end:start] for end, start in zip([0, *ends], [*starts, len(zeros)], strict=True)]


def read_watched_id(payload: bytes) -> str:
    """Return the watched task's ID from a hook's payload. Raises ``InvalidRequest`` for any other payload."""
    try:
        return str(UUID(json.loads(payload)[_ID_FIELD]))
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError) as error:
        raise InvalidRequest(f'a hook\'s payload must be {{"{_ID_FIELD}": "ID of the finished task"}}') from error
