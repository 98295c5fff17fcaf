"""The worker's side of ``continue_as_new``, which ends the current run and restarts the task with new arguments."""

import re
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from types import ModuleType
from typing import Any, Final, NoReturn
from uuid import UUID

from tq import limits
from tq.app.handle import TaskHandle
from tq.attempt.outcomes import Continuation
from tq.attempt.programming_errors import misplaced_call_error
from tq.calls.definition import Definition
from tq.client.ids import to_bytes
from tq.client.specs import encode_retry
from tq.client.validation import check_integer, duration_ms
from tq.durable.context import CURRENT
from tq.durable.operations.forgotten_work import check_forgotten
from tq.errors import InvalidRequest, NotInHandler, PayloadTooLarge
from tq.model.handover_record import IDS_MAX
from tq.model.reports import RunOptions
from tq.util.running_task import CURRENT_STEP
lazy from tq.durable.operations.continuation import ContinueAsNew, request_continuation

_ID_PATTERN: Final = re.compile(r"\b[0-9a-f]{8}(?:-?[0-9a-f]{4}){4}[0-9a-f]{8}\b", re.IGNORECASE)
_CHANGEABLE_OPTIONS: Final = ("priority", "timeout", "retry")
_VALUES_MAX: Final = 2_000_000  # A pickled object can refer to far more than is serialized.


def continue_as_new(
    definition: Definition, args: tuple[Any, ...], kwargs: dict[str, Any], options: Mapping[str, Any]
) -> NoReturn:
    """Validate the next run's arguments and changed options, and raise ``ContinueAsNew``."""
    context, name = CURRENT.get(None), definition.name
    if context is None:
        raise NotInHandler(f"cannot call `{name}.continue_as_new()` outside a running task. Submit the task instead.")
    if CURRENT_STEP.get() is not None:
        raise misplaced_call_error(
            "cannot call `continue_as_new()` inside a step. Move the call into the task function."
        )
    if context.type != name:
        raise misplaced_call_error(
            f"cannot continue {context.type} as {name}: a task keeps its type. To hand over to another task, return "
            f"`{name}.task(...)`."
        )
    content_type, payload = definition.encode_call(args, kwargs)
    if len(payload) > limits.PAYLOAD_BYTES_MAX:
        raise PayloadTooLarge.of("payload", len(payload), limits.PAYLOAD_BYTES_MAX, "the arguments of the next run")
    continuation = Continuation(content_type, payload, _encode_options(options) if options else None)
    check_forgotten()
    request_continuation(context, continuation, partial(find_ids, (args, kwargs)))
    raise ContinueAsNew(continuation)


def _encode_options(options: Mapping[str, Any]) -> list[Any]:
    """Validate the options that the next run changes, and return the fields of their ``RunOptions``."""
    for name, value in options.items():
        if name not in _CHANGEABLE_OPTIONS:
            raise InvalidRequest(
                f"cannot continue as new with another `{name}`: only `priority`, `timeout` and `retry` can change. "
                "Remove it from `options(...)`."
            )
        if value is None:
            raise InvalidRequest(
                f"cannot continue as new with `{name}=None`: an option cannot be reset. Pass a value, or omit the "
                "option to keep it."
            )
    priority, timeout, retry = map(options.get, _CHANGEABLE_OPTIONS)
    encoded = RunOptions(
        None if priority is None else check_integer("priority", priority, limits.PRIORITY_MIN, limits.PRIORITY_MAX),
        None if timeout is None else duration_ms("timeout", timeout, 1),
        None if retry is None else encode_retry(retry),
    )
    return list(encoded)


def find_ids(arguments: object) -> set[bytes]:
    """Return up to IDS_MAX values that may be IDs, from the arguments and from their items and attributes."""
    ids: set[bytes] = set()
    values, visited = [arguments], set()  # The list keeps the visited objects alive, so their identities are unique.
    for value in values:  # The list grows while it is traversed.
        if isinstance(value, str):
            ids.update(bytes.fromhex(text.replace("-", "")) for text in _ID_PATTERN.findall(value))
        elif isinstance(value, UUID) or (isinstance(value, bytes) and len(value) == limits.ID_BYTES):
            ids.add(to_bytes("id", value))
        elif isinstance(value, TaskHandle):
            ids.add(to_bytes("id", value.id))
        elif not isinstance(value, (int, float)) and id(value) not in visited and len(values) < _VALUES_MAX:
            visited.add(id(value))
            values.extend(_parts_of(value))
    return ids if len(ids) <= IDS_MAX else set(sorted(ids)[:IDS_MAX])


def _parts_of(value: object) -> Iterator[object]:
    if isinstance(value, Mapping):
        yield from value.keys()
        yield from value.values()
    elif isinstance(value, (list, tuple, set, frozenset, deque)):
        yield from value
    elif not callable(value) and not isinstance(value, ModuleType):
        yield from getattr(value, "__dict__", {}).values()
        for cls in type(value).__mro__:
            slots: Iterable[str] = vars(cls).get("__slots__", ())
            yield from (getattr(value, name, None) for name in ([slots] if isinstance(slots, str) else slots))
