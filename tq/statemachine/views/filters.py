"""Which tasks a list or a bulk job means. On the wire a map; in a command an array.

All that is given must be met. What a filter asks stands in three places, which cost more and more to look at, so they
are looked at in this order: the packed header (state, queue, type, times, and the worker of a task that runs or
completed), the history (worker and error of past attempts), the spec (tags, payload).

In a command: ``[state, queue, type, tag, ended_before_ms]``, as format 1 of the log has it, as long as that can say it;
else the same with ``[…, states, id_prefix, worker, error, created_since_ms, created_before_ms, ended_since_ms]`` behind
it, then maybe ``place``, then maybe ``payload``.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any, Final

import attrs

from tq.auth.permissions import ALL_QUEUES, Queues
from tq.errors import InvalidRequest
from tq.model.enums import GROUPS, State
from tq.model.task_spec import parse
from tq.statemachine import format_version
from tq.statemachine.attempts import history
from tq.statemachine.attempts.session_state import session_name
from tq.statemachine.commands import END_ERRORS, FILTER_FIELDS
from tq.statemachine.queues.interning import find_name, find_number
from tq.statemachine.tasks import task as t
from tq.statemachine.views.failures import place_of
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

_TEXTS: Final = ("queue", "type", "tag", "id_prefix", "worker", "error", "place", "payload")
_TIMES: Final = ("created_since_ms", "created_before_ms", "ended_since_ms", "ended_before_ms")
_FIELDS: Final = ("state", *_TEXTS, *_TIMES)

STATE_NAMES: Final = {state.name.lower(): state for state in State}
_STATE_BOUND: Final = f"must be a state ({', '.join(STATE_NAMES)}) or a group of states ({', '.join(GROUPS)})"
_PREFIX: Final = re.compile(r"[0-9a-f]{1,32}")
_ID_TEXT: Final = re.compile(r"[0-9a-f]{32}")
_NONE: Final = bytes(4)
_HAS_WORKER: Final = bytes((State.RUNNING, State.COMPLETED))


@attrs.frozen
class Filter:
    """``states``: any of them, rising; None: all. Times are absolute, ms of log time, from ``since`` to before
    ``before``; of ended tasks only where they speak of the end. ``id_prefix``: hexadecimal digits. ``worker``: name, or
    id of a session in 32 digits. ``error``: class of the last error, with or without its module. ``place``: of that
    error, as ``failures.py`` names it. ``payload``: a text that stands in it, whatever the case of A to Z."""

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

    @classmethod
    def of_map(cls, fields: dict[str, Any]) -> Filter:
        """Raises InvalidRequest, naming the field."""
        for field in fields:
            if field not in _FIELDS:
                raise InvalidRequest.of("filter", field, f"unknown filter field. The fields are {', '.join(_FIELDS)}")
        named = fields.get("state")
        states = None if named is None else _states_of(named if named.__class__ is list else [named])
        texts = {field: _text(field, fields.get(field)) for field in _TEXTS}
        for field in ("id_prefix", "worker"):
            text = texts[field]
            plain = None if text is None else text.replace("-", "").lower()
            if field == "id_prefix" and plain is not None and not _PREFIX.fullmatch(plain):
                raise InvalidRequest.of("filter.id_prefix", text, "must be the first hexadecimal digits of a task ID")
            if plain is not None and (field == "id_prefix" or _ID_TEXT.fullmatch(plain)):
                texts[field] = plain
        if texts["payload"] == "":
            raise InvalidRequest.of("filter.payload", "", "the text to search for must not be empty")
        times = {field: _time(field, fields.get(field)) for field in _TIMES}
        return cls(states, **texts, **times)  # type: ignore[arg-type]

    @classmethod
    def of_command(cls, fields: list[Any]) -> Filter:
        """Raises InvalidRequest, naming the field."""
        if len(fields) not in FILTER_FIELDS:
            raise InvalidRequest.of("filter", fields, f"must have {' or '.join(map(str, FILTER_FIELDS))} fields")
        state, queue, type_, tag, ended_before, *more = fields
        states, prefix, worker, error, created_since, created_before, ended_since, place, payload = [
            *more,
            *[None] * 9,
        ][:9]
        if prefix is not None and not (prefix.__class__ is str and _PREFIX.fullmatch(prefix)):
            raise InvalidRequest.of("filter.id_prefix", prefix, "must be 1 to 32 hexadecimal digits")
        return cls(
            _states_of_numbers([state] if state is not None else states),
            _text("queue", queue),
            _text("type", type_),
            _text("tag", tag),
            prefix,
            _text("worker", worker),
            _text("error", error),
            _text("place", place),
            _text("payload", payload),
            _time("created_since_ms", created_since),
            _time("created_before_ms", created_before),
            _time("ended_since_ms", ended_since),
            _time("ended_before_ms", ended_before),
        )

    def fields(self) -> dict[str, Any]:
        """As on the wire."""
        found = attrs.asdict(self)
        states = found.pop("states")
        state = None if states is None else [state.name.lower() for state in states]
        return {name: value for name, value in {"state": state, **found}.items() if value is not None}

    def command(self) -> list[object]:
        states = None if self.states is None else [int(state) for state in self.states]
        state = states[0] if states is not None and len(states) == 1 else None
        more: list[object] = [
            states if state is None else None, self.id_prefix, self.worker, self.error,
            self.created_since_ms, self.created_before_ms, self.ended_since_ms,
        ]  # fmt: skip
        first: list[object] = [state, self.queue, self.type, self.tag, self.ended_before_ms]
        if self.payload is not None:
            return [*first, *more, self.place, self.payload]
        if self.place is not None:
            return [*first, *more, self.place]
        return first if more == [None] * len(more) else first + more


class Matcher:
    """A filter with its names looked up. ``is_empty``: names that no task ever had can match nothing.

    ``looks``, ``spec_bytes`` and ``history_bytes`` tell what was read beside headers, for who bounds work. ``seen``:
    tasks in other queues are not there.
    """

    def __init__(self, txn: ReadTxn, wanted: Filter, seen: Queues = ALL_QUEUES) -> None:
        self.looks = 0
        self.spec_bytes = 0
        self.history_bytes = 0
        self._txn = txn
        self.queue = None if wanted.queue is None else find_number(txn, keys.KIND_QUEUE, wanted.queue)
        self.type = None if wanted.type is None else find_number(txn, keys.KIND_TYPE, wanted.type)
        self.is_empty = (wanted.queue is not None and (self.queue is None or wanted.queue not in seen)) or (
            wanted.type is not None and self.type is None
        )
        self._seen = None if seen.are_all else seen
        self._is_seen: dict[bytes, bool] = {}  # by number of a queue
        self._states = None if wanted.states is None else bytes(wanted.states)
        self._queue = None if self.queue is None else keys.U32.pack(self.queue)
        self._type = None if self.type is None else keys.U32.pack(self.type)
        self._prefix = wanted.id_prefix
        self._created = _range(wanted.created_since_ms, wanted.created_before_ms)
        self._ended = _range(wanted.ended_since_ms, wanted.ended_before_ms)
        self._tag = wanted.tag
        self._tag_bytes = (wanted.tag or "").encode()
        self._parts = None if wanted.payload is None else _written(wanted.payload)
        self.reads_specs = (wanted.tag, wanted.payload) != (None, None)
        self._error = wanted.error
        self._error_tail = f".{wanted.error}"
        self._place = wanted.place
        self._session: bytes | None = None
        self._worker = wanted.worker
        if wanted.worker is not None and _ID_TEXT.fullmatch(wanted.worker):
            self._session = bytes.fromhex(wanted.worker)
            self._worker = session_name(txn, self._session)  # None: it is over, and only headers know its id
        self._is_of_worker = wanted.worker is not None
        self._worker_bytes = b"" if self._worker is None else self._worker.encode()
        self._has_end_errors = format_version.stored(txn) >= END_ERRORS
        self._is_deep = self.reads_specs or (wanted.worker, wanted.error, wanted.place) != (None,) * 3

    def matches(self, id: bytes, raw: bytes) -> bool:
        """Of a task with this header."""
        if self._states is not None and raw[t.STATE_AT] not in self._states:
            return False
        if self._queue is not None and raw[t.QUEUE_AT : t.QUEUE_AT + 4] != self._queue:
            return False
        if self._type is not None and raw[t.TYPE_AT : t.TYPE_AT + 4] != self._type:
            return False
        if self._seen is not None and not self.sees(raw):
            return False
        if self._ended is not None and not self._ended[0] <= raw[t.ENDED_AT : t.ENDED_AT + 8] < self._ended[1]:
            return False
        if (
            self._created is not None
            and not self._created[0] <= raw[t.CREATED_AT : t.CREATED_AT + 8] < self._created[1]
        ):
            return False
        if self._prefix is not None and not id.hex().startswith(self._prefix):
            return False
        return not self._is_deep or (self._may_match(raw) and self._matches_deep(t.unpack(id, raw)))

    def sees(self, raw: bytes) -> bool:
        """Whether the task with this header is there for who asks."""
        if self._seen is None:
            return True
        number = raw[t.QUEUE_AT : t.QUEUE_AT + 4]
        known = self._is_seen.get(number)
        if known is None:
            name = find_name(self._txn, keys.KIND_QUEUE, keys.U32.unpack(number)[0])
            known = self._is_seen[number] = name in self._seen
        return known

    def _may_match(self, raw: bytes) -> bool:
        """What the header tells before it is unpacked."""
        has_past = raw[t.HISTORY_AT : t.HISTORY_AT + 4] != _NONE
        has_error = has_past or (self._has_end_errors and raw[t.STATE_AT] in GROUPS["failed"])
        if (self._error is not None or self._place is not None) and not has_error:
            return False
        if self._is_of_worker and raw[t.STATE_AT] in _HAS_WORKER:
            return raw.endswith(self._worker_bytes)
        return has_past or not self._is_of_worker

    def _matches_deep(self, task: t.Task) -> bool:
        if self._is_of_worker and not self._ran_at(task):
            return False
        if (self._error is not None or self._place is not None) and not self._failed_with(task):
            return False
        return not self.reads_specs or self._says(task)

    def _ran_at(self, task: t.Task) -> bool:
        """Whether the worker runs the task, or ran it last."""
        if task.session:
            return task.session == self._session if self._session is not None else task.worker == self._worker
        if self._worker is None:
            return False
        for row in self._past(task):
            if row[0] != history.STALE:
                return bool(row[5] == self._worker)
        return False

    def _failed_with(self, task: t.Task) -> bool:
        for row in self._past(task):
            if row[7] is not None:
                return self._is_error(row[7])
        return self._has_end_errors and task.state in GROUPS["failed"] and self._is_error(t.error_of_end(task))

    def _is_error(self, error: list[str]) -> bool:
        kind, _message, traceback = error
        if self._place is not None and place_of(traceback) != self._place:
            return False
        return self._error is None or bool(kind == self._error or kind.endswith(self._error_tail))

    def _past(self, task: t.Task) -> Iterator[list[Any]]:
        """The newest first."""
        for row, size in history.rows_back(self._txn, task):
            self.looks += 1
            self.history_bytes += size
            yield row

    def _says(self, task: t.Task) -> bool:
        """Whether it has the tag and the payload. Most have not, and need not be parsed."""
        raw = self._txn.get(Table.SPECS, task.id)
        assert raw is not None, f"task {task.id.hex()} has no spec"
        self.looks += 1
        self.spec_bytes += len(raw)
        if self._tag is not None and (self._tag_bytes not in raw or self._tag not in parse(raw).tags):
            return False
        return self._parts is None or (_has_one(raw, self._parts) and _has_one(parse(raw).payload, self._parts))


def _written(text: str) -> set[bytes]:
    """As it may stand in a payload: as it is; escaped, as JSON has it; and escaped twice, as Celery's JSON in JSON."""
    once = json.dumps(text)[1:-1]
    texts = (text, json.dumps(text, ensure_ascii=False)[1:-1], once, json.dumps(once)[1:-1])
    return {one.encode().lower() for one in texts}


def _has_one(data: bytes, parts: set[bytes]) -> bool:
    lowered = data.lower()
    return any(part in lowered for part in parts)


# ---- reading ------------------------------------------------------------------------------------------


def _states_of(names: list[Any]) -> tuple[State, ...]:
    found: set[State] = set()
    for name in names:
        if name.__class__ is not str or (name not in STATE_NAMES and name not in GROUPS):
            raise InvalidRequest.of("filter.state", name, _STATE_BOUND)
        found |= GROUPS[name] if name in GROUPS else {STATE_NAMES[name]}
    if not found:
        raise InvalidRequest.of("filter.state", names, _STATE_BOUND)
    return tuple(sorted(found))


def _states_of_numbers(numbers: Any) -> tuple[State, ...] | None:
    if numbers is None:
        return None
    if numbers.__class__ is not list or not numbers:
        raise InvalidRequest.of("filter.states", numbers, "must be a non-empty list of state numbers")
    for number in numbers:
        if number.__class__ is not int or not 0 <= number <= max(State):
            raise InvalidRequest.of("filter.state", number, "must be the number of a task state")
    return tuple(sorted({State(number) for number in numbers}))


def _text(field: str, value: Any) -> str | None:
    if value is not None and value.__class__ is not str:
        raise InvalidRequest.of(f"filter.{field}", value, "must be a string")
    return value


def _time(field: str, value: Any) -> int | None:
    if value is not None and not (value.__class__ is int and 0 <= value < 1 << 63):
        raise InvalidRequest.of(f"filter.{field}", value, "must be a timestamp in milliseconds")
    return value


def _range(since_ms: int | None, before_ms: int | None) -> tuple[bytes, bytes] | None:
    """As packed in headers, where 0 is: not yet."""
    if since_ms is None and before_ms is None:
        return None
    return keys.pack_u64(max(1, since_ms or 0)), keys.pack_u64((1 << 63) if before_ms is None else before_ms)
