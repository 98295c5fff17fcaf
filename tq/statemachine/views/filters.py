"""Task filters for listings and bulk jobs. A filter is a map on the wire and an array in a command.

A task must satisfy every field that is set. Fields are checked from cheapest to most expensive: the packed header
(state, queue, type, times, and the worker of a running or completed task), the history (workers and errors of past
attempts), and the spec (tags, payload).

A command uses the log format 1 array ``[state, queue, type, tag, ended_before_ms]`` when that is enough. Otherwise it
appends ``states, id_prefix, worker, error, created_since_ms, created_before_ms, ended_since_ms``, then ``place``,
``payload``, ``unique_key``, ``key, message, id_suffix``, and ``owner`` if needed.
"""

import json
import re
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import attrs

from tq import limits
from tq.auth.permissions import ALL_QUEUES, QueueScope
from tq.errors import InvalidRequest
from tq.model.enums import CRON_HEADER, FINAL_STATES, KEY_HELD, KEY_STATUSES, PROMISE_KEY_HEADER, STATE_GROUPS, State
from tq.model.owners import OWNER_PREFIX, owner_tag
from tq.model.task_spec import Spec, parse
from tq.statemachine import format_version, replay_only
from tq.statemachine.attempts import history
from tq.statemachine.attempts.session_state import read_worker_name
from tq.statemachine.commands import FORMAT_BY_FILTER_LENGTH
from tq.statemachine.log_formats import PROMISE_KEY_FILTER_FORMAT, SEARCH_FILTERS_FORMAT
from tq.statemachine.queues.interning import find_name, find_number
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.duplicates import find_other_key_holder
from tq.statemachine.views.failures import error_location
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

_SEARCH_FIELDS: Final = ("payload", "key", "message")
_STRING_FIELDS: Final = ("queue", "type", "tag", "id_prefix", "id_suffix", "worker", "error", "place", *_SEARCH_FIELDS)
_TIME_FIELDS: Final = ("created_since_ms", "created_before_ms", "ended_since_ms", "ended_before_ms")
_FIELDS: Final = ("state", *_STRING_FIELDS, *_TIME_FIELDS, "unique_key", "owner")

STATES_BY_NAME: Final = {state.name.lower(): state for state in State}
_STATE_CONSTRAINT: Final = (
    f"must be a state ({', '.join(STATES_BY_NAME)}) or a group of states ({', '.join(STATE_GROUPS)})"
)
_ID_PREFIX: Final = re.compile(r"[0-9a-f]{1,32}")
_ID_TEXT: Final = re.compile(r"[0-9a-f]{32}")
_SEARCHED_TWICE_BYTES_MAX: Final = 64 * limits.KIB  # Above this, parsing a spec costs less than searching it.
_NO_HISTORY: Final = bytes(4)
_STATES_WITH_WORKER: Final = bytes((State.RUNNING, State.COMPLETED))


@attrs.frozen
class Filter:
    """A task filter. Times are log time in milliseconds, with ``since`` inclusive and ``before`` exclusive.

    A filter on the end time matches only finished tasks.

    Attributes:
        states: The accepted states in ascending order, or None for all.
        id_prefix, id_suffix: Hexadecimal digits.
        worker: A worker name, or a session ID as 32 hexadecimal digits.
        error: The class of the last error, with or without its module.
        place: The location of that error, as returned by ``failures.error_location``.
        payload: Text that the payload contains, ignoring ASCII case.
        unique_key: ``held`` if another task must hold the task's unique key, or ``free`` if none may.
        key: The task's unique, debounce, order, idempotency or promise key, or the name of its schedule.
        message: Text in the message of the last error, ignoring ASCII case. Only a worker's errors are searched,
            because the broker's own can name hidden tasks.
        owner: The task's owner, if ``tag`` is set too. An owner alone becomes ``tag``, which every log format has.
    """

    states: tuple[State, ...] | None = None
    queue: str | None = None
    type: str | None = None
    tag: str | None = None
    id_prefix: str | None = None
    worker: str | None = None
    error: str | None = None
    place: str | None = None
    payload: str | None = None
    created_since_ms: int | None = None
    created_before_ms: int | None = None
    ended_since_ms: int | None = None
    ended_before_ms: int | None = None
    unique_key: str | None = None
    key: str | None = None
    message: str | None = None
    id_suffix: str | None = None
    owner: str | None = None

    @classmethod
    def from_map(cls, fields: dict[str, Any]) -> Filter:
        """Parse the wire form. Raise InvalidRequest for an invalid field."""
        for field in fields:
            if field not in _FIELDS:
                raise InvalidRequest.of("filter", field, f"unknown filter field. The fields are {', '.join(_FIELDS)}")
        state_names = fields.get("state")
        states = (
            None
            if state_names is None
            else _parse_state_names(state_names if state_names.__class__ is list else [state_names])
        )
        texts = {field: _check_string(field, fields.get(field)) for field in _STRING_FIELDS}
        for field, end in (("id_prefix", "first"), ("id_suffix", "last")):
            if (text := texts[field]) is not None:
                texts[field] = digits = text.replace("-", "").lower()
                if not _ID_PREFIX.fullmatch(digits):
                    constraint = f"must be the {end} hexadecimal digits of a task ID"
                    raise InvalidRequest.of(f"filter.{field}", text, constraint)
        if (worker := texts["worker"]) is not None:
            digits = worker.replace("-", "").lower()
            if _ID_TEXT.fullmatch(digits):  # This is a session ID. A worker's name is left unchanged.
                texts["worker"] = digits
        for field in _SEARCH_FIELDS:
            if texts[field] == "":
                raise InvalidRequest.of(f"filter.{field}", "", "the text to search for must not be empty")
        times = {field: _check_time(field, fields.get(field)) for field in _TIME_FIELDS}
        unique_key = _check_key_status(fields.get("unique_key"))
        if (owner := fields.get("owner")) is not None:
            tag = owner_tag(owner)
            texts |= {"tag": tag} if texts["tag"] is None else {"owner": owner}
        return cls(states, **texts, **times, unique_key=unique_key)  # type: ignore[arg-type]

    @classmethod
    def from_command(cls, fields: list[Any]) -> Filter:
        """Parse a filter from the array that a log command stores. Raise InvalidRequest for an invalid field.

        Older log formats have shorter arrays, so missing fields are padded with None.
        """
        if len(fields) not in FORMAT_BY_FILTER_LENGTH:
            raise InvalidRequest.of(
                "filter", fields, f"must have {' or '.join(map(str, FORMAT_BY_FILTER_LENGTH))} fields"
            )
        state, queue, type_, tag, ended_before, *more = fields
        states, prefix, worker, error, created_since, created_before, ended_since, location, payload, unique_key = [
            *more,
            *[None] * 10,
        ][:10]
        key, message, suffix, owner = [*more[10:], *[None] * 4][:4]
        if prefix is not None and not (prefix.__class__ is str and _ID_PREFIX.fullmatch(prefix)):
            raise InvalidRequest.of("filter.id_prefix", prefix, "must be 1 to 32 hexadecimal digits")
        return cls(
            # The oldest format has room for only one ``state``. Later formats added the list ``states``.
            _parse_state_numbers([state] if state is not None else states),
            _check_string("queue", queue),
            _check_string("type", type_),
            _check_string("tag", tag),
            prefix,
            _check_string("worker", worker),
            _check_string("error", error),
            _check_string("place", location),
            _check_string("payload", payload),
            _check_time("created_since_ms", created_since),
            _check_time("created_before_ms", created_before),
            _check_time("ended_since_ms", ended_since),
            _check_time("ended_before_ms", ended_before),
            _check_key_status(unique_key),
            _check_string("key", key),
            _check_string("message", message),
            _check_string("id_suffix", suffix),
            _check_string("owner", owner),
        )

    def to_map(self) -> dict[str, Any]:
        """Return the wire form."""
        fields = attrs.asdict(self)
        states = fields.pop("states")
        state = None if states is None else [state.name.lower() for state in states]
        return {name: value for name, value in {"state": state, **fields}.items() if value is not None}

    def to_command(self) -> list[object]:
        """Return the shortest command array that holds the filter."""
        states = None if self.states is None else [int(state) for state in self.states]
        # The oldest format has room for only one state. Several states go into a list among the added fields.
        single_state = states[0] if states is not None and len(states) == 1 else None
        added_fields: list[object] = [
            states if single_state is None else None,
            self.id_prefix,
            self.worker,
            self.error,
            self.created_since_ms,
            self.created_before_ms,
            self.ended_since_ms,
        ]
        original_fields: list[object] = [single_state, self.queue, self.type, self.tag, self.ended_before_ms]
        searches = [self.key, self.message, self.id_suffix, *([] if self.owner is None else [self.owner])]
        if searches != [None] * 3:
            return [*original_fields, *added_fields, self.place, self.payload, self.unique_key, *searches]
        if self.unique_key is not None:
            return [*original_fields, *added_fields, self.place, self.payload, self.unique_key]
        if self.payload is not None:
            return [*original_fields, *added_fields, self.place, self.payload]
        if self.place is not None:
            return [*original_fields, *added_fields, self.place]
        return original_fields if added_fields == [None] * len(added_fields) else original_fields + added_fields


def redact_payload(fields: dict[str, Any], state_format: int, *, is_filter: bool = True) -> dict[str, Any]:
    """Return a filter's fields for a lasting record. Its search text often identifies a person who is being erased.

    The field is replaced instead of removed, so that a reused filter does not match every task.
    """
    if state_format < replay_only.REDACTED_FILTERS_FORMAT:
        return fields
    # In the audit record of another action, `key` names an API key or the key of a limit.
    names = _SEARCH_FIELDS if is_filter and state_format >= SEARCH_FILTERS_FORMAT else ("payload",)
    return fields | {field: "(redacted)" for field in names if field in fields}


class SearchPosition(NamedTuple):
    """The offset in a task's payload at which an interrupted search continues."""

    id: bytes
    offset: int


class Matcher:
    """Tests stored tasks against a filter and against the queues that the caller may see.

    A task is stored in three parts. The *header* has its state, queue, type and times. The *history* has its past
    attempts. The *spec* is the task as it was submitted, with its tags and payload.

    Attributes:
        interrupted: Set if the last call of ``matches`` searched only a part of a large payload. Its result was then
            False, and the caller must test the same task again, in a later turn of the event loop.
    """

    def __init__(
        self,
        txn: ReadTxn,
        task_filter: Filter,
        scope: QueueScope = ALL_QUEUES,
        *,
        can_interrupt: bool = False,
        resume: SearchPosition | None = None,
    ) -> None:
        """Convert the filter's values to their stored byte form, so that most tasks need no unpacking.

        ``resume`` is the value of ``interrupted`` in an earlier matcher with the same filter.
        """
        self.interrupted: SearchPosition | None = None
        self._can_interrupt = can_interrupt
        self._resume = resume
        # These count the reads beyond the header, so that callers can limit their work.
        self.row_reads = 0
        self.spec_bytes = 0
        self.history_bytes = 0
        self.searched_bytes = 0
        self._txn = txn
        # Stored tasks refer to their queue and type by number.
        self.queue = None if task_filter.queue is None else find_number(txn, keys.KIND_QUEUE, task_filter.queue)
        self.type = None if task_filter.type is None else find_number(txn, keys.KIND_TYPE, task_filter.type)
        # No task can match, because the filter names a queue or type that is unknown, or a queue that is hidden.
        self.is_empty = (task_filter.queue is not None and (self.queue is None or task_filter.queue not in scope)) or (
            task_filter.type is not None and self.type is None
        )
        self._visible_queues = None if scope.is_unrestricted else scope
        self._visibility_cache: dict[bytes, bool] = {}  # Keyed by the packed queue number.
        self._states = None if task_filter.states is None else bytes(task_filter.states)
        self._queue = None if self.queue is None else keys.U32.pack(self.queue)
        self._type = None if self.type is None else keys.U32.pack(self.type)
        self._prefix, self._suffix = task_filter.id_prefix, task_filter.id_suffix
        self._created = _pack_range(task_filter.created_since_ms, task_filter.created_before_ms)
        self._ended = _pack_range(task_filter.ended_since_ms, task_filter.ended_before_ms)
        owner_tag = None if task_filter.owner is None else OWNER_PREFIX + task_filter.owner
        self._tags = [(tag, tag.encode()) for tag in (task_filter.tag, owner_tag) if tag is not None]
        self._payload_needles = None if task_filter.payload is None else _encoded_variants(task_filter.payload)
        self._key = task_filter.key
        self.reads_specs = (task_filter.tag, task_filter.owner, task_filter.payload, task_filter.key) != (None,) * 4
        self._message = None if task_filter.message is None else task_filter.message.encode().lower()
        self._error = task_filter.error
        self._error_suffix = f".{task_filter.error}"  # The filter may omit the module of the error's class.
        self._location = task_filter.place
        self._is_key_held = None if task_filter.unique_key is None else task_filter.unique_key == KEY_HELD
        self._session: bytes | None = None
        self._worker = task_filter.worker
        if task_filter.worker is not None and _ID_TEXT.fullmatch(task_filter.worker):
            self._session = bytes.fromhex(task_filter.worker)
            # The filter gives a session ID, but the attempt history has only worker names, so look up the name. The
            # name is None if the session has closed. Only completed tasks can match then, because their headers contain
            # the session ID.
            self._worker = read_worker_name(txn, self._session)
        self._has_worker_filter = task_filter.worker is not None
        self._worker_bytes = b"" if self._worker is None else self._worker.encode()
        self._state_format = format_version.load(txn)
        self._ignores_final_states = self._state_format < replay_only.END_ERRORS_FORMAT
        self._has_error_filter = (self._error, self._location, self._message) != (None,) * 3
        self._reads_history = self._has_worker_filter or self._has_error_filter

    def matches(self, id: bytes, raw: bytes) -> bool:
        """Return whether the task with the packed header ``raw`` matches the filter.

        Unpacking is slow, so the header's fields are compared as bytes. They are big-endian, and therefore sort like
        the numbers. ``_ended`` and ``_created`` are ``(since, before)`` ranges.
        """
        self.interrupted = None
        if self._states is not None and raw[t.STATE_OFFSET] not in self._states:
            return False
        if self._queue is not None and raw[t.QUEUE_OFFSET : t.QUEUE_OFFSET + 4] != self._queue:
            return False
        if self._type is not None and raw[t.TYPE_OFFSET : t.TYPE_OFFSET + 4] != self._type:
            return False
        if self._visible_queues is not None and not self.is_visible(raw):
            return False
        if self._ended is not None and not (
            self._ended[0] <= raw[t.ENDED_OFFSET : t.ENDED_OFFSET + 8] < self._ended[1]
            and t.state_of(raw) in FINAL_STATES
        ):
            return False
        if (
            self._created is not None
            and not self._created[0] <= raw[t.CREATED_OFFSET : t.CREATED_OFFSET + 8] < self._created[1]
        ):
            return False
        if self._prefix is not None and not id.hex().startswith(self._prefix):
            return False
        if self._suffix is not None and not id.hex().endswith(self._suffix):
            return False
        if self._is_key_held is not None and self._has_other_key_holder(id, raw) != self._is_key_held:
            return False
        if self._reads_history and not (self._may_match(raw) and self._matches_history(t.unpack(id, raw))):
            return False
        return not self.reads_specs or self._matches_spec(id)

    def is_visible(self, raw: bytes) -> bool:
        """Return whether the caller may see the task with this header."""
        if self._visible_queues is None:
            return True
        # The header holds the queue as a 4-byte number. Finding its name needs a read, so the result is cached.
        number = raw[t.QUEUE_OFFSET : t.QUEUE_OFFSET + 4]
        cached = self._visibility_cache.get(number)
        if cached is None:
            name = find_name(self._txn, keys.KIND_QUEUE, keys.U32.unpack(number)[0])
            cached = self._visibility_cache[number] = name in self._visible_queues
        return cached

    def _has_other_key_holder(self, id: bytes, raw: bytes) -> bool:
        if not t.flags_of(raw) & t.UNIQUE_RUNNING:
            return False
        self.row_reads += 1
        return find_other_key_holder(self._txn, t.unpack(id, raw)) is not None

    def _may_match(self, raw: bytes) -> bool:
        """Return False if a task's packed header alone shows that it fails the worker or error filter.

        True means that the slower checks must decide. There are two shortcuts:

        - A task can have an error only if it has an attempt history, or if it is in a failed state.
        - The header of a running or completed task ends with its worker's name. Any other task needs a history to have
          a worker.
        """
        has_history = raw[t.HISTORY_OFFSET : t.HISTORY_OFFSET + 4] != _NO_HISTORY
        has_error = has_history or (raw[t.STATE_OFFSET] in STATE_GROUPS["failed"] and not self._ignores_final_states)
        if self._has_error_filter and not has_error:
            return False
        if self._has_worker_filter and raw[t.STATE_OFFSET] in _STATES_WITH_WORKER:
            return raw.endswith(self._worker_bytes)
        return has_history or not self._has_worker_filter

    def _matches_history(self, task: t.Task) -> bool:
        if self._has_worker_filter and not self._matches_worker(task):
            return False
        return not self._has_error_filter or self._matches_last_error(task)

    def _matches_worker(self, task: t.Task) -> bool:
        """Return whether the worker in the filter is running the task or was the last to run it.

        The header identifies the worker of a running or completed task. For any other task, the latest attempt in the
        history is used. History rows for rejected stale reports are not attempts.
        """
        # ``task.session`` is set if the header identifies a worker. The filter gives either a session ID or a worker
        # name.
        if task.session:
            return task.session == self._session if self._session is not None else task.worker == self._worker
        if self._worker is None:
            return False
        for row in self._read_history(task):
            if row[history.ROW_KIND] != history.STALE:
                return bool(row[history.ROW_WORKER] == self._worker)
        return False

    def _matches_last_error(self, task: t.Task) -> bool:
        for row in self._read_history(task):
            if row[history.ROW_ERROR] is not None:
                return self._matches_message(row) and self._matches_error(row[history.ROW_ERROR])
        if self._ignores_final_states or self._message is not None:
            return False
        # A task that failed without a handler error, for example at its deadline, gets an error from its final state.
        return task.state in STATE_GROUPS["failed"] and self._matches_error(t.final_state_error(task))

    def _matches_message(self, row: list[Any]) -> bool:
        if self._message is None:
            return True
        _kind, message, _traceback = row[history.ROW_ERROR]
        is_from_worker = row[history.ROW_KIND] == history.FAILED and isinstance(message, str)
        return is_from_worker and self._message in message.encode().lower()

    def _matches_error(self, error: list[str]) -> bool:
        """Return whether an error, ``[class, message, traceback]``, has the class and code location in the filter."""
        kind, _message, traceback = error
        if self._location is not None and error_location(traceback, self._state_format) != self._location:
            return False
        # The filter may omit the class's module. ``_error_suffix`` is the filter's class name with a leading dot.
        return self._error is None or bool(kind == self._error or kind.endswith(self._error_suffix))

    def _read_history(self, task: t.Task) -> Iterator[list[Any]]:
        """Yield the rows of a task's attempt history, newest first."""
        for row, size in history.read_rows_lazily(self._txn, task, is_reversed=True):
            self.row_reads += 1
            self.history_bytes += size
            yield row

    def _matches_spec(self, id: bytes) -> bool:
        """Return whether a task's tags and payload match the filter.

        Both are stored in the task's spec, which is the encoded task as it was submitted. The spec is searched as raw
        bytes first, which rules out most tasks without parsing it. ``_payload_needles`` are the forms that the search
        text can take in a payload.
        """
        raw = self._txn.get(Table.SPECS, id)
        if raw is None:
            raise AssertionError(f"task {id.hex()} has no spec")
        self.row_reads += 1
        self.spec_bytes += len(raw)
        for tag, encoded in self._tags:
            if encoded not in raw or tag not in parse(raw).tags:
                return False
        if self._key is not None and (
            self._key.encode() not in raw or self._key not in _list_keys(parse(raw), self._state_format)
        ):
            return False
        needles = self._payload_needles
        if needles is None:
            return True
        if self._can_interrupt and len(raw) * len(needles) > _SEARCHED_TWICE_BYTES_MAX:
            return self._search_part(id, parse(raw).payload, needles)
        self.searched_bytes += len(raw) * len(needles)
        return _contains_any(raw, needles) and _contains_any(parse(raw).payload, needles)

    def _search_part(self, id: bytes, payload: bytes, needles: set[bytes]) -> bool:
        """Search the next part of a payload. Set ``interrupted`` if it has no match and is not the last part."""
        start = self._resume.offset if self._resume is not None and self._resume.id == id else 0
        end = start + limits.SEARCH_BYTES_MAX // len(needles)
        part = payload[start : end + max(map(len, needles)) - 1]  # A match may begin at the last byte of the part.
        self.searched_bytes += len(part) * len(needles)
        is_match = _contains_any(part, needles)
        self.interrupted = self._resume = None if is_match or end >= len(payload) else SearchPosition(id, end)
        return is_match


def _list_keys(spec: Spec, state_format: int) -> list[str | None]:
    headers = dict(spec.headers)
    promise_key = headers.get(PROMISE_KEY_HEADER) if state_format >= PROMISE_KEY_FILTER_FORMAT else None
    rule_keys = [rule[0] for rule in (spec.unique, spec.debounce) if rule]
    return [spec.idempotency_key, spec.order_key, *rule_keys, headers.get(CRON_HEADER), promise_key]


def _encoded_variants(text: str) -> set[bytes]:
    """Return the forms of ``text`` in a payload: literal, JSON-escaped, and escaped twice as Celery does."""
    once = json.dumps(text)[1:-1]
    texts = (text, json.dumps(text, ensure_ascii=False)[1:-1], once, json.dumps(once)[1:-1])
    return {variant.encode().lower() for variant in texts}


def _contains_any(data: bytes, parts: set[bytes]) -> bool:
    """Return whether ``data`` contains any of ``parts``, ignoring ASCII case. The parts must be in lower case."""
    lowered = data.lower()
    return any(part in lowered for part in parts)


# ---- Parsing ----


def _parse_state_names(names: list[Any]) -> tuple[State, ...]:
    states: set[State] = set()
    for name in names:
        if name.__class__ is not str or (name not in STATES_BY_NAME and name not in STATE_GROUPS):
            raise InvalidRequest.of("filter.state", name, _STATE_CONSTRAINT)
        states |= STATE_GROUPS[name] if name in STATE_GROUPS else {STATES_BY_NAME[name]}
    if not states:
        raise InvalidRequest.of("filter.state", names, _STATE_CONSTRAINT)
    return tuple(sorted(states))


def _parse_state_numbers(numbers: Any) -> tuple[State, ...] | None:
    if numbers is None:
        return None
    if numbers.__class__ is not list or not numbers:
        raise InvalidRequest.of("filter.states", numbers, "must be a non-empty list of state numbers")
    for number in numbers:
        if number.__class__ is not int or not 0 <= number <= max(State):
            raise InvalidRequest.of("filter.state", number, "must be the number of a task state")
    return tuple(sorted({State(number) for number in numbers}))


def _check_string(field: str, value: Any) -> str | None:
    if value is not None and value.__class__ is not str:
        raise InvalidRequest.of(f"filter.{field}", value, "must be a string")
    return value


def _check_key_status(value: object) -> str | None:
    if value is not None and value not in KEY_STATUSES:
        raise InvalidRequest.of("filter.unique_key", value, f"must be {' or '.join(KEY_STATUSES)}")
    return value if isinstance(value, str) else None


def _check_time(field: str, value: Any) -> int | None:
    if value is not None and not (value.__class__ is int and 0 <= value < 1 << 63):
        raise InvalidRequest.of(f"filter.{field}", value, "must be a timestamp in milliseconds")
    return value


def _pack_range(since_ms: int | None, before_ms: int | None) -> tuple[bytes, bytes] | None:
    """Pack a time range as two big-endian integers, which can be compared with the bytes of a stored task's times.

    Return None if the range has no limits. The range starts at 1 or later, because a stored time of 0 means "not set".
    """
    if since_ms is None and before_ms is None:
        return None
    return keys.pack_u64(max(1, since_ms or 0)), keys.pack_u64((1 << 63) if before_ms is None else before_ms)
