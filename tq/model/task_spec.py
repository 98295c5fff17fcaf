"""A task as it is submitted: the one byte string that client, log, store and worker share.

A *spec* is the CBOR array ``[id, type, payload, queue, priority, options]``; ``queue``, ``priority`` and
``options`` may be left off from the right. ``options`` is a map from the small integers of ``Option`` to
values; what has its default is left out. The client encodes it once; broker, log, store and grant carry
those bytes unchanged, so nothing between the two ends decodes a payload or encodes a task again.

Rules
- ``parse`` is total: it returns a ``Spec`` or raises ``InvalidRequest``, ``PayloadTooLarge`` or
  ``Unsupported``, naming the field. Nothing is clamped, nothing unknown is kept.
- Two specs have the same content when their ``Spec`` are equal: the bytes may differ in how a default
  was written.
- Whole numbers only: durations in ms, factors in thousandths. No float enters the log by this door.

- Every node judges alike, whatever Python it runs: what may stand in a name is written out here, because
  ``str.isprintable`` follows the Unicode tables of the interpreter for what is not ASCII.

Without options the library decodes the whole. With options the five fields are read by hand and the map is
decoded as a flat array of numbers and values: the decoder is kept from building maps with other keys than
text (see ``tq.model.cbor``), and nothing copies a large payload twice.

Two shortcuts for what repeats. A small task whose only option is the content type of JSON is decoded as one without
options; those bytes are its sixth item if the five before end where they begin. And the fields that came of a short
map of options are remembered by its bytes: all tasks of one function have the same.

Rejected: a map with text keys (three times the size and time); arrays inlined in the request (cheaper to
decode, but they must be encoded again for the log, the store and the grant).
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache
from hashlib import blake2b
from typing import Any, Final

from tq import limits
from tq.errors import InvalidRequest, PayloadTooLarge, TqError, Unsupported
from tq.model import rates
from tq.model.cbor import dumps, loads_joined, loads_shaped
from tq.model.task_options import FIRST_FORMAT, OPAQUE_OPTIONS, SCALAR_OPTIONS, Text
from tq.model.task_options import PREFERRED_FORMAT as PREFERRED_FORMAT
from tq.model.task_options import Inputs as Inputs
from tq.model.task_options import Option as Option
from tq.model.task_options import Retry as Retry
from tq.model.task_options import Spec as Spec

JSON: Final = "application/json"
JSON_OPTIONS: Final = dumps({int(Option.CONTENT_TYPE): JSON})
"""The options of most tasks that have some."""
SMALL_BYTES_MAX: Final = 64 * limits.KIB  # a task that is copied rather than read by hand
CACHED_OPTIONS_BYTES_MAX: Final = 256  # options of one task

UNIQUE_PENDING = 0  # while waiting, scheduled or pending
UNIQUE_RUNNING = 1  # while pending or running (the default of the client)

ON_SUCCESS, ON_FAILURE, ON_DONE = range(3)
"""What must have become of a task for another one that depends on it to run."""
ON_NAMES: Final = ("success", "failure", "done")
OF_TASK, OF_GROUP = range(2)
"""What the id of an edge names. May be said: no task has the id of a group."""


PROMISE_ID_PREFIX: Final = b"prom"
"""So begin ids of promises with a key, and no others that are made here: those begin with the time."""


def promise_id(queue: str, name: str, key: str) -> bytes:
    """Of a promise with a key: the same for all who name it, so that any of them may be first."""
    digest = blake2b(dumps(["promise", queue, name, key]), digest_size=limits.ID_BYTES - len(PROMISE_ID_PREFIX))
    return PROMISE_ID_PREFIX + digest.digest()


def encode(spec: Spec) -> bytes:
    """The bytes of ``spec``, defaults left out. Does not check; ``parse`` does."""
    if spec[5:] == _DEFAULT_OPTIONS:
        if spec[3:5] == _QUEUE_AND_PRIORITY:
            return dumps(spec[:3])
        return dumps(spec[:5])
    options = {
        number: value if pack is None else pack(value)
        for (number, _check, pack), value, default in zip(_OPTIONS, spec[5:], _DEFAULT_OPTIONS, strict=True)
        if value != default
    }
    return dumps((*spec[:5], options))


def parse(raw: bytes, format_: int | None = None) -> Spec:
    """Decode and check the bytes of one task.

    Args:
        format_: of the log entry that submits it; None: all options exist.

    Raises:
        InvalidRequest: not a spec, or a field out of bounds.
        PayloadTooLarge: payload, headers or the whole above their bound.
        Unsupported: an option that does not exist yet.
    """
    size = len(raw)
    if size > limits.SPEC_BYTES_MAX:
        raise _too_large("spec", size, limits.SPEC_BYTES_MAX)
    rest = _DEFAULT_OPTIONS
    try:
        if raw[:1] in _HEADS_WITHOUT_OPTIONS:
            fields = loads_shaped(raw)
        else:
            fields, rest = _decode_with_options(raw, format_)
    except ValueError as error:
        raise InvalidRequest(f"the task spec is malformed: {error}", detail={"field": "spec"}) from error
    count = len(fields)
    if count == 5:
        task_id, name, payload, queue, priority = fields
    elif count == 3:
        task_id, name, payload = fields
        queue, priority = _QUEUE_AND_PRIORITY
    elif count == 4:
        task_id, name, payload, queue = fields
        priority = limits.PRIORITY_DEFAULT
    else:
        raise InvalidRequest.of("spec", f"an array of {count}", "must be [id, type, payload, queue, priority, options]")
    if type(task_id) is not bytes or len(task_id) != limits.ID_BYTES:
        raise InvalidRequest.of("id", task_id, f"must be {limits.ID_BYTES} bytes")
    if not _is_name_text(name):
        check_name("type", name)
    if type(payload) is not bytes:
        raise InvalidRequest.of("payload", payload, "must be a byte string")
    if not _is_name_text(queue):
        check_name("queue", queue)
    if not _is_priority(priority):
        raise InvalidRequest.of(
            "priority", priority, f"must be an integer from {limits.PRIORITY_MIN} to {limits.PRIORITY_MAX}"
        )
    if len(payload) > limits.PAYLOAD_BYTES_MAX:
        raise _too_large("payload", len(payload), limits.PAYLOAD_BYTES_MAX)
    return _new(Spec, (task_id, name, payload, queue, priority, *rest))


Kind = tuple[str, str, int]
"""Type, queue and priority of a task."""


def parse_plain(raws: Sequence[bytes]) -> tuple[list[bytes], list[Kind]] | None:
    """Ids and kinds of many tasks, if ``parse`` takes all of them and none has options but being JSON; else None. None,
    too, if one is not written in the shortest way, as ``encode`` does."""
    rows = _plain_rows(raws)
    return None if rows is None else ([row[0] for row in rows], [(row[1], row[3], row[4]) for row in rows])


def parse_each(raws: Sequence[bytes]) -> list[Spec | TqError]:
    """``parse`` of each, or what it raises: in half the time where ``parse_plain`` would take them."""
    rows = _plain_rows(raws) if raws else None
    if rows is None:
        return [_parse_or_error(raw) for raw in raws]
    rests = [_DEFAULT_OPTIONS if raw[:1] in _HEADS_WITHOUT_OPTIONS else _JSON_DEFAULT_OPTIONS for raw in raws]
    return [_new(Spec, (*row, *rest)) for row, rest in zip(rows, rests, strict=True)]


def _parse_or_error(raw: bytes) -> Spec | TqError:
    try:
        return parse(raw)
    except (InvalidRequest, PayloadTooLarge, Unsupported) as error:
        return error


def _plain_rows(raws: Sequence[bytes]) -> list[list[Any]] | None:
    """Their five fields each. The path of almost every task, so each step is there for its time: one
    decoder for all, names checked where they change. (To cut id and payload out by hand, and to
    remember the rest by its bytes, takes longer.)

    Where a task ends is seen by its length: written in the shortest way it has just as many bytes. None can be written
    shorter, so if one were longer and took from its neighbour, another one would have to be too short.
    """
    if len(raws) > _ROWS_MAX or max(map(len, raws)) > limits.SPEC_BYTES_MAX:
        return None
    if not {raw[:1] for raw in raws} <= _HEADS_WITHOUT_OPTIONS:
        raws = [raw if raw[:1] in _HEADS_WITHOUT_OPTIONS else _without_json(raw) for raw in raws]
        if b"" in raws:
            return None
    try:
        rows = loads_joined(raws)
    except ValueError:
        return None
    name_here: str | None = None
    queue_here, priority_here, count_here = "", 0, 0
    size_beside = 0  # of all but the payload
    row: list[Any]
    for raw, row in zip(raws, rows, strict=True):
        if row.__class__ is not list:
            return None
        count = len(row)
        if count != 5:
            if not 3 <= count < 5:
                return None
            row += _QUEUE_AND_PRIORITY[count - 3 :]
        task_id, name, payload, queue, priority = row
        if name != name_here or queue != queue_here or priority != priority_here or count != count_here:
            if not (_is_name_text(name) and _is_name_text(queue) and _is_priority(priority)):
                return None
            name_here, queue_here, priority_here, count_here = name, queue, priority, count
            size_beside = _ID_AND_HEAD_BYTES + sum([len(dumps(field)) for field in (name, *row[3:count])])
        if (
            task_id.__class__ is not bytes
            or len(task_id) != limits.ID_BYTES
            or payload.__class__ is not bytes
            or priority.__class__ is not int  # True is equal to 1
        ):
            return None
        size = len(payload)
        head_bytes = 1 if size < 24 else 2 if size < 1 << 8 else 3 if size < 1 << 16 else 5
        if size_beside + head_bytes + size != len(raw) or size > limits.PAYLOAD_BYTES_MAX:
            return None
    return rows


def _is_name_text(text: object) -> bool:
    return text.__class__ is str and 0 < len(text) <= limits.NAME_CHARS_MAX and _is_name(text)


def _is_priority(number: object) -> bool:
    return number.__class__ is int and limits.PRIORITY_MIN <= number <= limits.PRIORITY_MAX


def options_of(raw: bytes) -> frozenset[int]:
    """Numbers of the options that the bytes of a valid task name, also with the value that they have unnamed."""
    if raw[:1] in _HEADS_WITHOUT_OPTIONS:
        return frozenset()
    _fields, options = _read_short(raw) or _read_general(raw)
    return frozenset(_flatten_options(options)[::2])


def format_of(raws: Iterable[bytes], since: Mapping[int, int] = FIRST_FORMAT) -> int:
    """The least format of a log entry that may submit these tasks; with WANTS, the one that should. What is no task
    at all fits any: it is refused there.

    Few tasks need a look at their options: ``_marks`` are what names, numbers and JSON hardly ever have.
    """
    with_options = [raw for raw in raws if raw[:1] not in _HEADS_WITHOUT_OPTIONS]
    if not with_options:
        return 1
    behind_ids = b"".join([raw[_ID_END:] for raw in with_options])
    marks = [mark for mark in _LATER_SUFFIXES if behind_ids.find(mark) >= 0]  # `in` takes twice as long
    marked = {raw for mark in marks for raw in with_options if raw.find(mark, _ID_END) > 0}
    return max([_format_of(raw, since) for raw in marked], default=1)


def later_options(spec: Spec) -> dict[int, Any]:
    """Those that came after format 1 and have another value than their default, by number."""
    return {int(number): spec[at] for number, at, default in _LATER if spec[at] != default}


def opaque_options(spec: Spec) -> dict[str, Any]:
    """What the broker only keeps and shows, by name."""
    return {name: spec[at] if pack is None else pack(spec[at]) for name, at, pack in _CARRIED}


def check_name(field: str, value: object, chars_max: int = limits.NAME_CHARS_MAX) -> str:
    """A name as types, queues, workers and tags have: not empty, no control characters, no space at the ends."""
    text = _check_text(field, value, chars_max)
    if not _is_name(text):
        raise InvalidRequest.of(field, value, "must not start or end with whitespace")
    return text


# ---- names -----------------------------------------------------------------------------------------

_CONTROLS = re.compile("[\x00-\x1f\x7f-\x9f\u200b\u200e\u200f\u2028-\u202e\u2060-\u206f\ufeff\ufff9-\ufffb]")
_SPACES = " \u00a0\u1680\u2000\u2001\u2002\u2003\u2004\u2005\u2006\u2007\u2008\u2009\u200a\u202f\u205f\u3000"


def _is_name(text: str) -> bool:
    """Whether a text that is not empty has no control characters and no space at its ends."""
    if text.isascii():
        return text.isprintable() and text[0] != " " != text[-1]
    return _CONTROLS.search(text) is None and text[0] not in _SPACES and text[-1] not in _SPACES


def _check_text(field: str, value: object, chars_max: int) -> str:
    if type(value) is not str or not 0 < len(value) <= chars_max:
        raise InvalidRequest.of(field, value, f"must be a string of 1 to {chars_max} characters")
    if _CONTROLS.search(value) is not None:
        raise InvalidRequest.of(field, value, "must not contain control characters")
    return value


def _too_large(field: str, size: int, bound: int) -> PayloadTooLarge:
    detail = {"field": field, "value": size, "bound": bound}
    return PayloadTooLarge(f"{field} has {size:,} bytes, which exceeds the limit of {bound:,}", detail=detail)


# ---- options ---------------------------------------------------------------------------------------


def _integer_checker(field: str, least: int, most: int) -> Callable[[Any], int]:
    bound = f"must be between {least} and {most}"

    def check(value: Any) -> int:
        if type(value) is not int or not least <= value <= most:
            raise InvalidRequest.of(field, value, bound if type(value) is int else "must be an integer")
        return value

    return check


def _text_checker(field: str, chars_max: int) -> Callable[[Any], str]:
    return lambda value: _check_text(field, value, chars_max)


_RETRY_FIELDS = (
    _integer_checker("retry.attempts_max", 1, limits.ATTEMPTS_MAX),
    _integer_checker("retry.base_ms", 0, limits.DURATION_MS_MAX),
    _integer_checker("retry.factor_milli", 1_000, limits.BACKOFF_FACTOR_MILLI_MAX),
    _integer_checker("retry.cap_ms", 0, limits.DURATION_MS_MAX),
    _integer_checker("retry.jitter_milli", 0, 1_000),
)


def check_retry(value: Any) -> Retry:
    """The five numbers of option RETRY. Raises InvalidRequest, naming the one that is wrong."""
    if type(value) is not list or len(value) != len(_RETRY_FIELDS):
        raise InvalidRequest.of("retry", value, "must be [attempts_max, base_ms, factor_milli, cap_ms, jitter_milli]")
    return Retry(*[check(item) for check, item in zip(_RETRY_FIELDS, value, strict=True)])


def _check_unique(value: Any) -> tuple[str, int]:
    if type(value) is not list or len(value) != 2:
        raise InvalidRequest.of("unique", value, "must be [key, during]")
    key, during = value
    if type(during) is not int or during not in (UNIQUE_PENDING, UNIQUE_RUNNING):
        raise InvalidRequest.of("unique.during", during, f"must be {UNIQUE_PENDING} or {UNIQUE_RUNNING}")
    return _check_text("unique.key", key, limits.KEY_CHARS_MAX), during


def _check_tags(value: Any) -> tuple[str, ...]:
    if type(value) is not list or len(value) > limits.TAGS_MAX:
        raise InvalidRequest.of("tags", value, f"must be a list of at most {limits.TAGS_MAX} tags")
    tags = tuple([check_name("tags", tag, limits.TAG_CHARS_MAX) for tag in value])
    if len(set(tags)) != len(tags):
        raise InvalidRequest.of("tags", value, "must not contain duplicates")
    return tags


def _check_depends_on(value: Any) -> tuple[tuple[bytes, int], ...]:
    if type(value) is not list or len(value) > limits.DEPENDS_ON_MAX:
        raise InvalidRequest.of(
            "depends_on", value, f"must be a list of at most {limits.DEPENDS_ON_MAX:,} dependencies"
        )
    edges = []
    for edge in value:
        if type(edge) is not list or not 2 <= len(edge) <= 3:
            raise InvalidRequest.of("depends_on", edge, "each item must be [id, on]")
        id, on, *of = edge
        if type(id) is not bytes or len(id) != limits.ID_BYTES:
            raise InvalidRequest.of("depends_on.id", id, f"must be {limits.ID_BYTES} bytes")
        if type(on) is not int or not ON_SUCCESS <= on <= ON_DONE:
            raise InvalidRequest.of("depends_on.on", on, f"must be {ON_SUCCESS}, {ON_FAILURE} or {ON_DONE}")
        if of and (type(of[0]) is not int or of[0] not in (OF_TASK, OF_GROUP)):
            raise InvalidRequest.of("depends_on.of", of[0], f"must be {OF_TASK} or {OF_GROUP}")
        edges.append((id, on))
    if len(set(edges)) < len(edges):
        raise InvalidRequest.of("depends_on", f"a list of {len(edges)}", "must not contain duplicates")
    return tuple(sorted(edges))


def _check_inputs(value: Any) -> Inputs:
    if type(value) is not list or len(value) > limits.INPUTS_MAX:
        raise InvalidRequest.of("inputs", value, f"must be a list of at most {limits.INPUTS_MAX:,} inputs")
    for one in value:
        if type(one) is not list or len(one) != 2 or type(one[0]) is not bytes or type(one[1]) is not str:
            raise InvalidRequest.of("inputs", one, "each item must be [id, parameter name]")
        if len(one[1]) > limits.NAME_CHARS_MAX:
            raise InvalidRequest.of(
                "inputs", one[1], f"a parameter name must have at most {limits.NAME_CHARS_MAX} characters"
            )
    return tuple([(id, to) for id, to in value])


def _check_concurrency_key(value: Any) -> tuple[str, int]:
    key, most = _split_key_and_limit("concurrency_key", value)
    if most is None:
        return key, 0
    if type(most) is not int or not 1 <= most <= limits.CONCURRENCY_MAX:
        raise InvalidRequest.of(
            "concurrency_key", most, f"the limit must be an integer from 1 to {limits.CONCURRENCY_MAX}"
        )
    return key, most


def _check_rate_key(value: Any) -> tuple[str, str]:
    key, rate = _split_key_and_limit("rate_key", value)
    return key, "" if rate is None else str(rates.parse("rate_key", rate))


def _split_key_and_limit(field: str, value: Any) -> tuple[str, Any]:
    """A key, and what was said for it."""
    if type(value) is not list:
        value = [value, None]
    if len(value) != 2:
        raise InvalidRequest.of(field, value, "must be a key or [key, limit]")
    return _check_text(field, value[0], limits.KEY_CHARS_MAX), value[1]


def _check_debounce(value: Any) -> tuple[str, int, int]:
    if type(value) is not list or len(value) != 3:
        raise InvalidRequest.of("debounce", value, "must be [key, wait_ms, at_most_ms]")
    key, wait_ms, at_most_ms = value
    checks = (
        _integer_checker("debounce.wait_ms", 1, limits.DURATION_MS_MAX),
        _integer_checker("debounce.at_most_ms", 0, limits.DURATION_MS_MAX),
    )
    return _check_text("debounce.key", key, limits.KEY_CHARS_MAX), checks[0](wait_ms), checks[1](at_most_ms)


def _check_promise(value: Any) -> bool:
    if type(value) is not bool:
        raise InvalidRequest.of("promise", value, "must be true or false")
    return value


def _check_id(value: Any) -> bytes:
    if type(value) is not bytes or len(value) != limits.ID_BYTES:
        raise InvalidRequest.of("kept_for", value, f"must be {limits.ID_BYTES} bytes")
    return value


def _pack_key(value: tuple[str, Any]) -> Any:
    return value if value[1] else value[0]


def _check_headers(value: Any) -> tuple[tuple[str, str], ...]:
    if type(value) is not dict:
        raise InvalidRequest.of("headers", value, "must be a map of strings to strings")
    size = 0
    for name, text in value.items():
        check_name("headers", name)
        if type(text) is not str:
            raise InvalidRequest.of(f"headers[{name!r}]", text, "must be a string")
        size += len(name.encode()) + len(text.encode())
    if size > limits.HEADERS_BYTES_MAX:
        raise _too_large("headers", size, limits.HEADERS_BYTES_MAX)
    return tuple(sorted(value.items()))


_CHECKS: Final[dict[Option, Callable[[Any], Any]]] = {
    Option.CONTENT_TYPE: _text_checker("content_type", limits.CONTENT_TYPE_CHARS_MAX),
    Option.NOT_BEFORE_MS: _integer_checker("not_before_ms", 0, limits.TIME_MS_MAX),
    Option.RETRY: check_retry,
    Option.UNIQUE: _check_unique,
    Option.IDEMPOTENCY_KEY: _text_checker("idempotency_key", limits.KEY_CHARS_MAX),
    Option.TAGS: _check_tags,
    Option.HEADERS: _check_headers,
    Option.DEPENDS_ON: _check_depends_on,
    Option.INPUTS: _check_inputs,
    Option.CONCURRENCY_KEY: _check_concurrency_key,
    Option.RATE_KEY: _check_rate_key,
    Option.UNIQUE_MS: _integer_checker("unique_ms", 1, limits.UNIQUE_MS_MAX),
    Option.DEBOUNCE: _check_debounce,
    Option.PROMISE: _check_promise,
    Option.KEPT_FOR: _check_id,
}
"""Of options that are more than one text or duration."""
_PACKS: Final[dict[Option, Callable[[Any], Any]]] = {
    Option.TAGS: list, Option.HEADERS: dict, Option.CONCURRENCY_KEY: _pack_key, Option.RATE_KEY: _pack_key
}  # fmt: skip
"""How a value is written where that differs from how it is kept."""


def _checker_for(option: Option) -> Callable[[Any], Any]:
    if option not in SCALAR_OPTIONS:  # KeyError: it has no row in FIELDS, and no check of its own
        return _CHECKS[option]
    name, form = option.name.lower(), SCALAR_OPTIONS[option]
    if isinstance(form, Text):
        return _text_checker(name, form.chars_max)
    return _integer_checker(name, form.minimum_ms, limits.DURATION_MS_MAX)


# One row per field of Spec from content_type on, in that order.
_OPTIONS = [
    (option, _checker_for(option), _PACKS.get(option))
    for option in map(Option.__getitem__, map(str.upper, Spec._fields[5:]))
]
_SLOTS = {int(number): (slot, check) for slot, (number, check, _pack) in enumerate(_OPTIONS)}
_RESERVED = {
    int(number): number.name.lower()
    for number in (Option.DEPENDS_ON, Option.ORDER_KEY, Option.CONCURRENCY_KEY, Option.FAIR_KEY)
}
_CONFLICTS_WITH_DEBOUNCE = {Option.DELAY_MS, Option.NOT_BEFORE_MS, Option.DEPENDS_ON, Option.UNIQUE}
_CONFLICTS_WITH_PROMISE = {Option.DELAY_MS, Option.NOT_BEFORE_MS, Option.DEPENDS_ON, Option.DEBOUNCE} | {
    Option.ORDER_KEY, Option.CONCURRENCY_KEY, Option.RATE_KEY, Option.FAIR_KEY
}  # fmt: skip
_FORMAT_LAST = max(FIRST_FORMAT.values(), default=1)


def _check_options(pairs: list[Any], format_: int | None) -> tuple[Any, ...]:
    """The fields of Spec behind priority, from numbers and values by turns."""
    rest = list(_DEFAULT_OPTIONS)
    seen = set()
    for at in range(0, len(pairs), 2):
        number, value = pairs[at], pairs[at + 1]
        if type(number) is not int:
            raise InvalidRequest.of("options", number, "each key must be an option number")
        found = _SLOTS.get(number)
        if found is None or (format_ is not None and FIRST_FORMAT.get(number, 1) > format_):
            name = _RESERVED.get(number)
            if name is None:
                raise Unsupported(
                    f"task option {number} is not known to this version of tq",
                    detail={"field": "options", "value": number},
                )
            raise Unsupported(
                f"{name} is not supported yet. Upgrade all nodes of the cluster to use it", detail={"field": name}
            )
        if number in seen:
            raise InvalidRequest.of("options", number, "each option may appear only once")
        seen.add(number)
        slot, check = found
        rest[slot] = check(value)
    if Option.DELAY_MS in seen and Option.NOT_BEFORE_MS in seen:
        raise InvalidRequest.of(
            "not_before_ms", rest[_SLOTS[Option.NOT_BEFORE_MS][0]], "cannot be combined with a delay"
        )
    if Option.DEBOUNCE in seen and seen & _CONFLICTS_WITH_DEBOUNCE:
        raise InvalidRequest.of(
            "debounce",
            rest[_SLOTS[Option.DEBOUNCE][0]],
            "cannot be combined with a delay, a dependency or a unique key",
        )
    if Option.UNIQUE_MS in seen and Option.UNIQUE not in seen:
        raise InvalidRequest.of("unique_ms", rest[_SLOTS[Option.UNIQUE_MS][0]], "requires a unique key")
    if rest[_SLOTS[Option.PROMISE][0]] and seen & _CONFLICTS_WITH_PROMISE:
        raise InvalidRequest.of(
            "promise",
            True,
            "cannot be combined with a delay, a dependency or a limit, because no worker runs a promise",
        )
    if Option.INPUTS in seen:
        edges: Any = rest[_SLOTS[Option.DEPENDS_ON][0]]
        inputs: Any = rest[_SLOTS[Option.INPUTS][0]]
        parents = {edge[0] for edge in edges}
        for id, _to in inputs:
            if id not in parents:
                raise InvalidRequest.of("inputs.id", id, "must also be listed in depends_on")
    return tuple(rest)


# ---- reading by hand -------------------------------------------------------------------------------

_UNSIGNED, _BYTES, _TEXT, _ARRAY, _MAP = 0, 2, 3, 4, 5  # major types of CBOR
_FIELDS = (("id", _BYTES), ("type", _TEXT), ("payload", _BYTES), ("queue", _TEXT), ("priority", _UNSIGNED))
_ARGUMENT_BYTES = {24: 1, 25: 2, 26: 4, 27: 8}


def _read_header(raw: bytes, at: int) -> tuple[int, int, int]:
    """Major type and argument of the item at ``at``, and where its content begins."""
    if at >= len(raw):
        raise ValueError("the data is truncated")
    major, low = raw[at] >> 5, raw[at] & 31
    at += 1
    if low < 24:
        return major, low, at
    end = at + _ARGUMENT_BYTES.get(low, len(raw))
    if end > len(raw):
        raise ValueError("the data is truncated or has an indefinite length")
    return major, int.from_bytes(raw[at:end]), end


def _decode_with_options(raw: bytes, format_: int | None) -> tuple[list[Any], tuple[Any, ...]]:
    """The fields as they stand in the array, and those of Spec behind priority."""
    bare = _without_json(raw)
    if bare:
        try:
            return loads_shaped(bare), _JSON_DEFAULT_OPTIONS
        except ValueError:
            pass  # the end of another text looks like it, or it is wrong altogether
    fields, options = _read_short(raw) or _read_general(raw)
    if not options:
        return fields, _DEFAULT_OPTIONS
    if len(options) > CACHED_OPTIONS_BYTES_MAX:
        return fields, _check_options(_flatten_options(options), format_)
    return fields, _check_options_cached(options, None if format_ is None or format_ >= _FORMAT_LAST else format_)


def _without_json(raw: bytes) -> bytes:
    """The same task without options, if it is small and has that one; empty if not. Its decoder will tell."""
    if len(raw) <= SMALL_BYTES_MAX and raw[:1] == _HEAD_OF_SIX and raw.endswith(JSON_OPTIONS):
        return _HEAD_OF_FIVE + raw[1 : -len(JSON_OPTIONS)]
    return b""


@lru_cache(maxsize=1_024)
def _check_options_cached(options: bytes, format_: int | None) -> tuple[Any, ...]:
    return _check_options(_flatten_options(options), format_)


def _flatten_options(options: bytes) -> list[Any]:
    """Numbers and values of a map of options by turns, from its bytes; of none if there are none."""
    if not options:
        return []
    major, argument, at = _read_header(options, 0)
    if major != _MAP or argument > len(Option):
        raise ValueError(f"the options are not a map of at most {len(Option)} entries")
    pairs: list[Any] = loads_shaped(bytes((0x98, 2 * argument)) + options[at:])
    return pairs


def _format_of(raw: bytes, since: Mapping[int, int]) -> int:
    try:
        short = _read_short(raw)
        options = raw[_options_at(raw) :] if short is None else short[1]
        if not any(mark in options for mark in _LATER_SUFFIXES):
            return 1  # what was found stands in the payload
        if short is None:
            _fields, options = _read_general(raw)
        numbers = _flatten_options(options)[::2]
    except (ValueError, InvalidRequest):
        return 1
    return max([since.get(number, 1) for number in numbers if number.__class__ is int], default=1)


def _encoded_suffixes(number: int) -> list[bytes]:
    """How each way to write it ends. From 24 on a head stands before it, or a zero. Alone, 24 is the head of most
    priorities."""
    last = bytes((number,))
    return [last] if number < 24 else [b"\x18" + last, b"\0" + last]


def _options_at(raw: bytes) -> int:
    """Where they begin, if there are some. Raises ValueError."""
    _major, _count, at = _read_header(raw, 0)
    for _field in _FIELDS:
        major, argument, at = _read_header(raw, at)
        if major != _UNSIGNED:
            at += argument
    return at


def _read_short(raw: bytes) -> tuple[list[Any], bytes] | None:
    """What ``_read_by_hand`` returns, in a quarter of the time; None, if it is not
    written as ``encode`` does, or large."""
    if raw[:2] != _HEADS_OF_SIX_AND_ID:
        return None
    fields: list[Any] = [raw[2:_ID_END]]
    at = _ID_END
    try:
        for major in _SHORT_MAJORS:
            size = raw[at] - major
            at += 1
            if size >= 24:
                if size == 24:
                    size = raw[at]
                    at += 1
                elif size == 25:
                    size = raw[at] << 8 | raw[at + 1]
                    at += 2
                else:
                    return None
            elif size < 0:
                return None
            end = at + size
            fields.append(raw[at:end] if major == _SHORT_BYTES else raw[at:end].decode())
            at = end
        priority = raw[at]
        at += 1
        if priority >= 24:
            if priority != 24:
                return None
            priority = raw[at]
            at += 1
    except (IndexError, ValueError):
        return None
    fields.append(priority)
    return (fields, raw[at:]) if at < len(raw) else None


def _read_general(raw: bytes) -> tuple[list[Any], bytes]:
    """The fields of an array with any kind of head, and the bytes of its options."""
    major, count, at = _read_header(raw, 0)
    if major != _ARRAY or not 3 <= count <= 6:
        raise ValueError("expected an array of 3 to 6 items")
    fields: list[Any] = []
    for field, expected in _FIELDS[:count]:
        major, argument, at = _read_header(raw, at)
        if major != expected:
            raise InvalidRequest.of(field, f"CBOR major type {major}", f"must have major type {expected}")
        if major == _UNSIGNED:
            fields.append(argument)
            continue
        end = at + argument
        if end > len(raw):
            raise ValueError("the data is truncated")
        fields.append(raw[at:end] if major == _BYTES else raw[at:end].decode())
        at = end
    if count < 6:
        if at != len(raw):
            raise ValueError("there is more data after the last field")
        return fields, b""
    if at == len(raw):
        raise ValueError("the data is truncated")
    return fields, raw[at:]


_HEADS_WITHOUT_OPTIONS = frozenset((b"\x83", b"\x84", b"\x85"))
_HEAD_OF_FIVE, _HEAD_OF_SIX = b"\x85", b"\x86"
_HEADS_OF_SIX_AND_ID = b"\x86\x50"
_SHORT_BYTES = _BYTES << 5
_SHORT_MAJORS = (_TEXT << 5, _SHORT_BYTES, _TEXT << 5)  # type, payload, queue
_ROWS_MAX = 0xFFFF  # of what is joined
_ID_AND_HEAD_BYTES = len(dumps([bytes(limits.ID_BYTES)]))
_ID_END = 18  # at least: behind the heads of the array and of the id
_LATER_SUFFIXES = [mark for number in FIRST_FORMAT for mark in _encoded_suffixes(number)]
_new = tuple.__new__
_DEFAULT = Spec(bytes(limits.ID_BYTES), "", b"")
FIELD_OF: Final = {number: at for at, (number, _check, _pack) in enumerate(_OPTIONS, 5)}
"""Where the value of an option stands in a Spec."""
_LATER = tuple((number, at, _DEFAULT[at]) for number, at in FIELD_OF.items() if FIRST_FORMAT.get(number, 1) > 1)
_CARRIED = [(option.name.lower(), FIELD_OF[option], _PACKS.get(option)) for option in OPAQUE_OPTIONS]
_QUEUE_AND_PRIORITY = _DEFAULT[3:5]
_DEFAULT_OPTIONS = _DEFAULT[5:]
_JSON_DEFAULT_OPTIONS = (JSON, *_DEFAULT_OPTIONS[1:])
