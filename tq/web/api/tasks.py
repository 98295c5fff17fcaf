"""API operations for tasks. Each handler's annotations define its request parameters and its response."""

import base64
import binascii
import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Annotated, Any, Final

import attrs

from tq import limits
from tq.auth.permissions import Permission
from tq.client.filters import EventFilters, Filters
from tq.client.models import Explanation, Submitted, TaskInfo
from tq.client.specs import CONTENT_TYPE_DEFAULT, After, Debounce, Retry, TaskSpec, Unique
from tq.errors import (
    Conflict,
    InvalidRequest,
    NotFound,
    TaskCancelled,
    TaskExpired,
    TaskFailed,
    TaskSkipped,
    TqError,
    WaitTimeout,
)
from tq.model.enums import EVENT_KINDS, KEY_STATUSES, STATE_GROUPS, STATE_NAMES
from tq.model.owners import OWNER_CHARS_MAX
from tq.model.task_options import FIELDS, LimitUse
from tq.model.task_spec import JSON
from tq.model.views import AttemptError
from tq.web.api import exact_numbers
from tq.web.api.operations import endpoint
from tq.web.api.schemas import (
    AnyJson,
    Array,
    Base64,
    Boolean,
    Choice,
    Integer,
    Name,
    Number,
    OneOf,
    ParameterGroup,
    RateString,
    Record,
    SingleLine,
    String,
    StringMap,
    Validator,
    build_validators,
)
from tq.web.request_context import RequestContext

UUID: Final = String(
    32, 36, "[0-9a-fA-F]{8}-?[0-9a-fA-F]{4}-?[0-9a-fA-F]{4}-?[0-9a-fA-F]{4}-?[0-9a-fA-F]{12}", "a UUID"
)
NAME: Final = Name()
CONTENT_TYPE: Final = String(1, limits.CONTENT_TYPE_CHARS_MAX, "[ -~]+", "a media type")


def is_id(text: str) -> bool:
    """Return whether the text is a UUID, with or without hyphens."""
    return re.fullmatch(UUID.pattern or "", text) is not None


TIMESTAMP: Final = Number(0, limits.TIME_MS_MAX // 1000)
Id = Annotated[str, UUID]
Seconds = Annotated[float, Number()]
Wait = Annotated[float, Number(0, limits.WAIT_MS_MAX / 1000)]
SCAN_TIMEOUT_S: Final = 1.0
"""How long a list request searches for matching tasks, and how long a request waits for a task's progress."""
HEADERS_MAX: Final = 64

# ---- submit ------------------------------------------------------------------------------------------


def _build_spec(
    type: str,
    payload: Any = None,
    payload_base64: bytes | None = None,
    content_type: str | None = None,
    debounce: Debounce | None = None,
    **fields: Any,
) -> TaskSpec:
    if payload is not None:
        body, default_content_type = encode_json(payload), JSON
    else:
        body, default_content_type = payload_base64 or b"", CONTENT_TYPE_DEFAULT
    if debounce is not None:
        # The API has a separate field for debouncing, but a ``TaskSpec`` takes it as a kind of ``unique`` rule.
        fields["unique"] = debounce
    return TaskSpec(type, body, content_type=content_type or default_content_type, **fields)


def encode_json(value: Any) -> bytes:
    """Encode a value as compact JSON. Raises InvalidRequest if it contains a number that JSON cannot represent."""
    try:
        return exact_numbers.dump(value, ensure_ascii=False).encode()
    except UnicodeEncodeError:  # The value contains a lone surrogate, which only an escape can encode.
        return exact_numbers.dump(value, ensure_ascii=True).encode()
    except ValueError, RecursionError:
        raise InvalidRequest.of("payload", "a value", "must contain only numbers that fit in a 64-bit float") from None


RATE: Final = RateString(
    3, 40, "[1-9][0-9]{0,5}/([1-9][0-9]{0,2})?(s|min|m|h|d)( burst [1-9][0-9]{0,5})?", "a rate such as 100/s or 1/10s"
)
RETRY: Final = Record(
    Retry,
    max_attempts=Integer(1, limits.ATTEMPTS_MAX),
    backoff_base=Number(),
    factor=Number(1, limits.BACKOFF_FACTOR_MILLI_MAX // 1000),
    cap=Number(),
    jitter=Number(0, 1),
)
_DEPENDS_ON: Final = OneOf(string=UUID, object=Record(After, task=UUID, on=Choice("success", "failure", "done")))
_VALIDATORS: Final[dict[str, Validator]] = {
    "type": NAME,
    "payload": AnyJson(),
    "payload_base64": Base64(),
    "content_type": CONTENT_TYPE,
    "queue": NAME,
    "priority": Integer(limits.PRIORITY_MIN, limits.PRIORITY_MAX),
    "not_before": TIMESTAMP,
    "retry": RETRY,
    "unique": OneOf(
        string=SingleLine(),
        object=Record(
            Unique,
            key=SingleLine(),
            during=Choice("running", "pending"),
            seconds=Number(0.001, limits.UNIQUE_MS_MAX // 1000),
            overlap=Choice("skip", "cancel"),
        ),
    ),
    "debounce": Record(Debounce, key=SingleLine(), seconds=Number(0.001), at_most=Number(0.001)),
    "idempotency_key": SingleLine(),
    "tags": Array(Name(limits.TAG_CHARS_MAX), 0, limits.TAGS_MAX, is_unique=True),
    "headers": StringMap(HEADERS_MAX),
    "owner": Name(OWNER_CHARS_MAX),
    "id": UUID,
    "kept_for": UUID,
    "depends_on": Array(_DEPENDS_ON, 0, limits.DEPENDS_ON_MAX),
    "concurrency_key": SingleLine(),
    "concurrency": Integer(1, limits.CONCURRENCY_MAX),
    "rate_key": SingleLine(),
    "rate": RATE,
    "limits": Array(
        Record(LimitUse, name=NAME, key=SingleLine(), cost=Integer(0, limits.LIMIT_UNITS_MAX)),
        0,
        limits.SHARED_LIMITS_MAX + limits.KEYED_LIMITS_MAX,
    ),
    **build_validators(FIELDS),
}
_ALTERNATIVE_FIELDS: Final = {"payload": ("payload_base64", "content_type"), "unique": ("debounce",)}
"""The additional API fields that set the same ``TaskSpec`` field."""
_FIELD_NAMES: Final = dict.fromkeys(
    name for field in attrs.fields(TaskSpec) for name in (field.name, *_ALTERNATIVE_FIELDS.get(field.name, ()))
)
EXECUTION_FIELDS: Final = (
    "delay",
    "not_before",
    "depends_on",
    "debounce",
    "order_key",
    "concurrency_key",
    "rate_key",
    "fair_key",
    "limits",
)
"""The fields that control when a task runs. A promise cannot have them, because no worker runs it."""
TASK: Final = Record(
    _build_spec,
    (
        ("payload", "payload_base64"),
        ("delay", "not_before"),
        *((name, "debounce") for name in ("unique", "delay", "not_before", "depends_on")),
        *((name, "promise") for name in EXECUTION_FIELDS),
    ),
    {"concurrency": "concurrency_key", "rate": "rate_key"},
    **{name: _VALIDATORS[name] for name in _FIELD_NAMES if name in _VALIDATORS},
)
"""The validator for a submitted task. It has the fields of ``TaskSpec``, with a JSON or Base64 payload."""
TASKS: Final = OneOf(object=TASK, array=Array(TASK, 1, limits.BATCH_TASKS_MAX))


@endpoint(
    "POST",
    "/tasks",
    Permission.SUBMIT,
    "tq submit --type {type}",
    get_status=lambda result: 201 if was_created(result) else 200,
    statuses=(200, 201),
)
async def submit_tasks(
    context: RequestContext, body: Annotated[TaskSpec | list[TaskSpec], TASKS]
) -> Submitted | list[Submitted]:
    """Submit one task, or a batch of up to 1,000 tasks.

    If the query has ``type``, the body is the raw payload and the query holds the other fields. The response to a batch
    has one item per task, in order. If a task is rejected, its item contains the error. The ``Idempotency-Key`` header
    sets the task's idempotency key. In a batch, item n gets the key ``key#n``.
    """
    key = context.idempotency_key
    if isinstance(body, list):
        specs = [
            _set_idempotency_key(spec, None if key is None else f"{key}#{index}") for index, spec in enumerate(body)
        ]
        return await context.client.submit_many(specs)
    try:
        return await context.client.submit_spec(_set_idempotency_key(body, key))
    except Conflict as error:
        if key is not None:
            raise IdempotencyKeyReused(error.message, detail=error.detail) from error
        raise


class IdempotencyKeyReused(Conflict):
    """The caller has already used this ``Idempotency-Key`` for a different request."""

    status = 422


def _set_idempotency_key(spec: TaskSpec, key: str | None) -> TaskSpec:
    return spec if key is None or spec.idempotency_key is not None else attrs.evolve(spec, idempotency_key=key)


def was_created(result: Submitted | list[Submitted]) -> bool:
    """Return whether a submission created all of its tasks, rather than finding duplicates or rejecting some."""
    items = result if isinstance(result, list) else [result]
    return all(item.outcome == "created" for item in items)


# ---- reading tasks -----------------------------------------------------------------------------------


@attrs.frozen
class Tasks:
    """A page of tasks. Pass ``next`` as ``cursor`` to get the next page, even after a short or empty page. It is null
    on the last page.

    If the page is short because the search ran out of time, ``looked_until`` is the submission or finish time that the
    search has reached.
    """

    items: list[TaskInfo]
    next: str | None
    index: int
    looked_until: float | None = None


FILTER: Final[dict[str, Validator]] = {
    "state": Array(Choice(*STATE_NAMES, *STATE_GROUPS), 1, len(STATE_NAMES) + len(STATE_GROUPS)),
    "type": NAME,
    "queue": NAME,
    "tag": Name(limits.TAG_CHARS_MAX),
    "owner": Name(OWNER_CHARS_MAX),
    "id_prefix": String(1, 36, "(-?[0-9a-fA-F]){1,32}-?", "the first hexadecimal digits of a task ID"),
    "id_suffix": String(1, 36, "(-?[0-9a-fA-F]){1,32}-?", "the last hexadecimal digits of a task ID"),
    "key": SingleLine(),
    "worker": NAME,
    "error": SingleLine(),
    "message": SingleLine(),
    "place": SingleLine(),
    "payload": SingleLine(),
    "created_since": TIMESTAMP,
    "created_until": TIMESTAMP,
    "ended_since": TIMESTAMP,
    "ended_until": TIMESTAMP,
    "older_than": Number(),
    "unique_key": Choice(*KEY_STATUSES),
}
Filter = Annotated[Filters, ParameterGroup(FILTER)]
RequiredFilter = Annotated[Filters, ParameterGroup(FILTER, is_required=True)]
"""A filter for operations that change tasks. An empty filter, as from an unset variable, must not match every task."""


Cursor = Annotated[str | None, String(1, 1_000, "[A-Za-z0-9_-]+", "the `next` value of the previous page")]


@endpoint("GET", "/tasks", Permission.READ, "tq list")
async def list_tasks(
    context: RequestContext,
    filter: Filter,
    limit: Annotated[int, Integer(1, limits.LIST_TASKS_MAX)] = 100,
    cursor: Cursor = None,
    oldest_first: Annotated[bool, Boolean()] = False,
) -> Tasks:
    """List the tasks that match all the given filters, newest first.

    You can repeat ``state``.
    """
    timeout = SCAN_TIMEOUT_S + LIST_TIMEOUT_MARGIN_S
    with translate_cursor_errors(cursor):
        page = await context.client.list(
            limit=limit,
            cursor=decode_cursor(cursor),
            oldest_first=oldest_first,
            # Include a short preview of each task's arguments.
            arguments=True,
            timeout=timeout,
            **filter,
        )
    # The broker limits its work per page. If the page is not full, report the point in time that its scan has reached.
    looked_until = page.looked_until if len(page.tasks) < limit else None
    return Tasks(page.tasks, encode_cursor(page.cursor), page.index, looked_until)


LIST_TIMEOUT_MARGIN_S: Final = 5.0
"""The part of a list request's timeout that the client reserves for returning a partial page."""


def encode_cursor(cursor: bytes | None) -> str | None:
    return None if cursor is None else base64.urlsafe_b64encode(cursor).decode().rstrip("=")


@contextmanager
def translate_cursor_errors(text: str | None) -> Iterator[None]:
    """Raise NotFound if the broker rejects the cursor ``text`` during the block."""
    try:
        yield
    except InvalidRequest as error:
        if text is None or error.detail.get("field") != "cursor":
            raise
        raise NotFound("the cursor is not valid for this list. Omit it to start from the first page") from error


def decode_cursor(text: str | None) -> bytes | None:
    """Decode a pagination cursor from URL-safe Base64 without padding. Raises InvalidRequest if it is malformed."""
    if text is None:
        return None
    try:
        return base64.urlsafe_b64decode(text + "=" * (-len(text) % 4))
    except ValueError, binascii.Error:
        raise InvalidRequest.of("cursor", text, "must be the `next` value of the previous page") from None


@endpoint("GET", "/tasks/{id}", Permission.SUBMIT | Permission.READ, "tq status {id}")
async def get_task(context: RequestContext, id: Id, wait: Wait = 0) -> TaskInfo:
    """Return a task with its payload, result and attempts.

    ``wait`` is the maximum number of seconds to wait for the task to finish.
    """
    if wait:
        try:
            await context.wait_for_task(id, wait)
        except WaitTimeout:
            pass  # Return the task in its current state.
    info = await context.client.get(id)
    # Only the leader has progress reports. If a follower responded, a linearizable read asks the leader.
    if info.state == "running" and not info.progress_known:
        try:
            return await context.client.get(id, linearizable=True, timeout=SCAN_TIMEOUT_S)
        except TqError:  # The leader is unavailable, so return the task without its progress.
            return info
    return info


@attrs.frozen
class RawContent:
    """Data that is sent or received as the HTTP body itself, with the content type that its producer declared."""

    data: bytes
    content_type: str


ERRORS_BY_STATE: Final[dict[str, type[TqError]]] = {
    "dead": TaskFailed,
    "cancelled": TaskCancelled,
    "expired": TaskExpired,
    "skipped": TaskSkipped,
}


@endpoint("GET", "/tasks/{id}/result", Permission.SUBMIT | Permission.READ, "tq status {id}")
async def get_result(context: RequestContext, id: Id, wait: Wait = 0) -> RawContent:
    """Return only the task's result, as the handler returned it.

    The status is 409 if there is no result yet. ``wait`` is the maximum number of seconds to wait for the result.
    """
    info = await context.wait_for_task(id, wait)
    # A Celery task's result is stored separately, and only ``get`` reads it.
    if info.state == "completed" and not info.result:
        info = await context.client.get(id)
    if info.state in ERRORS_BY_STATE:
        cause = AttemptError.decode(info.error).summary if info.error else info.reason or ""
        raise ERRORS_BY_STATE[info.state](f"task {id} is {info.state}{f': {cause}' if cause else ''}")
    if info.result is None:
        raise NotFound(f"the result of task {id} is no longer stored. To keep results longer, raise result_ttl")
    return RawContent(info.result, info.result_content_type or CONTENT_TYPE_DEFAULT)


@endpoint("GET", "/tasks/{id}/explain", Permission.SUBMIT | Permission.READ, "tq explain {id}")
async def explain_task(context: RequestContext, id: Id) -> Explanation:
    """Explain the task's current state in one sentence, with supporting details."""
    return await context.client.explain(id)


Grace = Annotated[float, Number(0, limits.DAY_MS // 1000)]

# ---- changing tasks ----------------------------------------------------------------------------------


@attrs.frozen
class State:
    """A task's state after the operation."""

    id: str
    state: str


@attrs.frozen
class RetryState(State):
    """A task's state after a retry. If ``has_shared_key`` is true, another unfinished task has the same unique key."""

    has_shared_key: bool


@endpoint("POST", "/tasks/{id}/cancel", Permission.SUBMIT, "tq cancel {id}")
async def cancel_task(context: RequestContext, id: Id, grace: Grace = limits.CANCEL_GRACE_MS_DEFAULT / 1000) -> State:
    """Cancel a task.

    If the task is running, its handler is asked to stop and has ``grace`` seconds to do so.
    """
    return State(id, await context.client.cancel(id, grace=grace))


@endpoint("POST", "/tasks/{id}/retry", Permission.OPERATE, "tq retry {id}")
async def retry_task(
    context: RequestContext,
    id: Id,
    delay: Seconds = 0,
    alone: Annotated[bool, Boolean()] = False,
    out_of_order: Annotated[bool, Boolean()] = False,
) -> RetryState:
    """Retry a dead, cancelled, expired or skipped task.

    Tasks that were skipped because of this task are restored too, unless ``alone`` is set. A task that a later task
    with its order key has overtaken is retried only with ``out_of_order``.
    """
    (change,) = await context.client.retry_many([id], delay=delay, alone=alone, out_of_order=out_of_order)
    if change.error is not None:
        raise change.error
    return RetryState(id, str(change.state), change.has_shared_key)


@endpoint("DELETE", "/tasks/{id}", Permission.OPERATE, "tq purge {id}")
async def purge_task(context: RequestContext, id: Id) -> State:
    """Delete a finished task.

    Its ID is kept for the deduplication window.
    """
    return State(id, await context.client.purge(id))


# ---- events ------------------------------------------------------------------------------------------


@attrs.frozen
class EventSubscription:
    """An operation's result that stands for a stream of events. ``after`` is the last event that the caller has
    received.
    """

    id: str | None
    after: tuple[int, int] | None
    queue: str | None = None
    type: str | None = None
    kinds: tuple[str, ...] = ()

    @property
    def filters(self) -> EventFilters:
        return {"queue": self.queue, "type": self.type, "kind": self.kinds or None}


EVENT_ID: Final = String(3, 40, r"[0-9]{1,18}\.[0-9]{1,18}", "an event ID such as 42.0")
LastEventId = Annotated[str | None, EVENT_ID]


@endpoint("GET", "/events", Permission.READ, "tq events")
async def follow_events(
    context: RequestContext,
    task: Annotated[str | None, UUID] = None,
    queue: Annotated[str | None, NAME] = None,
    type: Annotated[str | None, NAME] = None,
    kind: Annotated[list[str] | None, Array(Choice(*EVENT_KINDS), 0, len(EVENT_KINDS))] = None,
    after: LastEventId = None,
) -> EventSubscription:
    """Stream future events as server-sent events.

    You can filter by task, queue, type or event kind, and you can repeat ``kind``.
    """
    return EventSubscription(task, parse_event_id(after), queue, type, tuple(sorted(kind or ())))


@endpoint("GET", "/tasks/{id}/events", Permission.READ, "tq events {id}")
async def follow_task(context: RequestContext, id: Id, after: LastEventId = None) -> EventSubscription:
    """Stream a task's future events as server-sent events."""
    return EventSubscription(id, parse_event_id(after))


def parse_event_id(text: str | None) -> tuple[int, int] | None:
    """Parse an event ID of the form ``index.ordinal``: the index of a log entry, and the event's number within it."""
    if text is None:
        return None
    index, _, ordinal = text.partition(".")
    return int(index), int(ordinal)


# ---- Changing a queued task's due time or priority ----

Delay = Annotated[float | None, Number()]
NotBefore = Annotated[float | None, TIMESTAMP]
Priority = Annotated[int | None, Integer(limits.PRIORITY_MIN, limits.PRIORITY_MAX)]


@attrs.frozen
class UniqueTaskState:
    """The state of the task that holds a unique key."""

    unique: str
    state: str


@endpoint("POST", "/tasks/{id}/update", Permission.SUBMIT, "tq update {id} --delay {delay}")
async def update_task(
    context: RequestContext, id: Id, delay: Delay = None, not_before: NotBefore = None, priority: Priority = None
) -> State:
    """Change the due time or the priority of a scheduled or pending task.

    ``delay`` counts from now, and 0 runs the task now. It cannot be combined with ``not_before``. A rejected update
    changes nothing.
    """
    return State(id, await context.client.update(id, delay=delay, not_before=not_before, priority=priority))


@endpoint("POST", "/tasks/update", Permission.SUBMIT, "tq update --unique {unique} --delay {delay}")
async def update_unique_task(
    context: RequestContext,
    unique: Annotated[str, SingleLine()],
    delay: Delay = None,
    not_before: NotBefore = None,
    priority: Priority = None,
) -> UniqueTaskState:
    """Change the due time or the priority of the scheduled or pending task that holds a unique key."""
    state = await context.client.update(Unique(unique), delay=delay, not_before=not_before, priority=priority)
    return UniqueTaskState(unique, state)
