"""Keyword filters for selecting tasks and events, and their conversion to the wire format."""

from collections.abc import Iterable
from typing import Any, Literal, TypedDict

from tq import limits
from tq.client.ids import to_text
from tq.client.validation import Moment, absolute_ms, check_key, check_label, check_text, check_texts, to_bounded_milli
from tq.errors import InvalidRequest
from tq.model.enums import EVENT_KINDS
from tq.model.owners import OWNER_PREFIX, owner_of, owner_tag
from tq.protocol.event_filter import EventFilter
from tq.system import Clock
from tq.util.units import Seconds
from tq.util.user_keys import KeyValue


class Filters(TypedDict, total=False):
    """Keyword arguments that select tasks in ``Client.list``, ``list_all``, ``dry_run`` and the ``*_where`` methods.

    A task must match every filter. A filter set to None is ignored. Times are Unix timestamps or timezone-aware
    datetimes. Filtering by finish time selects only finished tasks.

    Attributes:
        state: A state or a list of states. You can also use ``queued`` (waiting, scheduled or pending), ``live``
            (queued or running), ``ended`` (any final state) and ``failed`` (any final state except completed).
        type: The task type.
        queue: The queue name.
        tag: A tag that the task must have.
        owner: The task's owner.
        id_prefix: The first characters of the task ID, with or without dashes.
        id_suffix: Its last characters, which the web UI shows in lists.
        key: The task's unique, order, idempotency or promise key, or the name of its schedule.
        worker: The name or session ID of the worker that is running the task or ran it last. After a session has
            closed, its ID matches only completed tasks.
        error: The class of the task's last error, or its name, such as ``"ValueError"`` or
            ``"shop.errors.OutOfStock"``. The module is optional.
        message: A case-insensitive string to find in the message of the error that the task has last raised.
        place: The location of the last error as ``Client.failures`` reports it, such as ``"shop/mail.py:send"``.
        payload: A case-insensitive string to find in the payload, such as an argument or part of one.
        created_since: Match tasks submitted at or after this time.
        created_until: Match tasks submitted before this time.
        ended_since: Match tasks that finished at or after this time.
        ended_until: Match tasks that finished before this time.
        older_than: Match tasks that finished at least this many seconds ago.
        unique_key: ``"held"`` matches a task if another task holds its unique key, and ``"free"`` matches all other
            tasks. With ``"free"``, a bulk retry gives no key a second holder. Keys with ``during="pending"`` or a
            fixed number of ``seconds`` count as free.
    """

    state: str | Iterable[str] | None
    type: str | None
    queue: str | None
    tag: str | None
    owner: KeyValue | None
    id_prefix: str | None
    id_suffix: str | None
    key: str | None
    worker: str | None
    error: str | type[BaseException] | None
    message: str | None
    place: str | None
    payload: str | None
    created_since: Moment | None
    created_until: Moment | None
    ended_since: Moment | None
    ended_until: Moment | None
    older_than: Seconds | None
    unique_key: Literal["free", "held"] | None


class EventFilters(TypedDict, total=False):
    """Keyword arguments that select events in ``Client.events``.

    An event must match every filter. A filter set to None is ignored.

    Attributes:
        queue: The queue name.
        type: The task type.
        kind: An event kind or a list of kinds, such as ``"dead"`` or ``["failed", "dead"]``. See ``TaskEvent``.
    """

    queue: str | None
    type: str | None
    kind: str | Iterable[str] | None


def encode_event_filters(filters: EventFilters) -> EventFilter | None:
    """Validate event filters and convert them. Returns None if they match all events."""
    for name in filters:
        if name not in EventFilters.__annotations__:
            raise InvalidRequest.of("filter", name, f"must be one of {', '.join(EventFilters.__annotations__)}")
    queue, type_, kind = filters.get("queue"), filters.get("type"), filters.get("kind")
    kinds = [] if kind is None else [check_text("kind", kind)] if isinstance(kind, str) else check_texts("kind", kind)
    for kind_name in kinds:
        if kind_name not in EVENT_KINDS:
            raise InvalidRequest.of("kind", kind_name, f"must be one of {', '.join(EVENT_KINDS)}")
    event_filter = EventFilter(
        None if queue is None else check_label("queue", queue),
        None if type_ is None else check_text("type", type_),
        frozenset(map(EVENT_KINDS.index, kinds)),
    )
    return None if event_filter == EventFilter() else event_filter


_STRING_FILTERS = ("type", "queue", "tag", "id_prefix", "id_suffix", "key", "message", "place", "payload", "unique_key")
_TIME_FILTERS = {
    "created_since": "created_since_ms",
    "created_until": "created_before_ms",
    "ended_since": "ended_since_ms",
    "ended_until": "ended_before_ms",
}


def check_owner(owner: KeyValue) -> str:
    """Return an owner's name as the task option ``owner`` stores it. Raises ``InvalidRequest``."""
    return owner_tag(check_key("owner", owner)).removeprefix(OWNER_PREFIX)


def decode_filters(wire_filter: dict[str, Any]) -> dict[str, Any]:
    """Convert a wire-format filter to the equivalent ``Filters`` keywords."""
    names = {field: name for name, field in _TIME_FILTERS.items()}
    filters = {names.get(name, name): value / 1000 if name in names else value for name, value in wire_filter.items()}
    if "owner" not in filters and (owner := owner_of([filters.get("tag") or ""])):
        del filters["tag"]
        filters["owner"] = owner
    return filters


def encode_filters(clock: Clock, filters: Filters) -> dict[str, Any]:
    """Convert ``Filters`` keywords to the wire format. This checks names and types, and the broker checks values."""
    for name in filters:
        if name not in Filters.__annotations__:
            raise InvalidRequest.of("filter", name, f"must be one of {', '.join(Filters.__annotations__)}")
    values: dict[str, Any] = {}
    for name in _STRING_FILTERS:
        if filters.get(name) is not None:
            values[name] = check_label(name, filters.get(name))
    if (owner := filters.get("owner")) is not None:
        if "tag" in values:
            values["owner"] = check_owner(owner)
        else:  # Brokers of every release accept this form.
            values["tag"] = OWNER_PREFIX + check_owner(owner)
    state, error = filters.get("state"), filters.get("error")
    worker: Any = filters.get("worker")
    if state is not None:
        values["state"] = check_text("state", state) if isinstance(state, str) else check_texts("state", state)
    if worker is not None:
        values["worker"] = to_text(worker) if isinstance(worker, bytes) else check_text("worker", worker)
    if isinstance(error, type):
        error = error.__qualname__ if error.__module__ == "builtins" else f"{error.__module__}.{error.__qualname__}"
    if error is not None:
        values["error"] = check_text("error", error)
    for name, field in _TIME_FILTERS.items():
        moment: Moment | None = filters.get(name)  # type: ignore[assignment]
        if moment is not None:
            values[field] = absolute_ms(name, moment)
    older_than = filters.get("older_than")
    # `older_than` is a duration since the task finished. It shares a wire field with the absolute cutoff, so the
    # earlier of the two times applies.
    if older_than is not None:
        before_ms = max(0, clock.wall_ms() - to_bounded_milli("older_than", older_than, 0, limits.TIME_MS_MAX))
        values["ended_before_ms"] = min(before_ms, values.get("ended_before_ms", before_ms))
    return values
