"""Task specs survive a round trip, and errors name the invalid field."""

import itertools
import os
import struct
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.unit.model.spec_cases import BAD_OPTIONS, ID, with_options
from tq import limits
from tq.errors import InvalidRequest, PayloadTooLarge, TqError, Unsupported
from tq.model import cbor, task_spec
from tq.model.task_spec import (
    JSON,
    JSON_OPTIONS,
    SMALL_BYTES_MAX,
    Option,
    Retry,
    Spec,
    encode,
    options_of,
    parse,
    parse_each,
)

EXAMPLES_MAX = 20_000 if os.environ.get("TQ_LONG") else 300
PLAIN = Spec(ID, "echo", b"hello")

GOOD = {
    "least": PLAIN,
    "queue": PLAIN._replace(queue="mail"),
    "priority": PLAIN._replace(priority=0),
    "queue and priority": PLAIN._replace(queue="mail", priority=255),
    "names of one": PLAIN._replace(type="x", queue="y"),
    "long names": PLAIN._replace(type="t" * 128, queue="é" * 128),
    "inner space": PLAIN._replace(type="a b"),
    "empty payload": PLAIN._replace(payload=b""),
    "content type": PLAIN._replace(content_type="application/json"),
    "delay": PLAIN._replace(delay_ms=1),
    "not before": PLAIN._replace(not_before_ms=0),
    "not before, late": PLAIN._replace(not_before_ms=limits.TIME_MS_MAX),
    "expires": PLAIN._replace(expires_in_ms=1),
    "timeout": PLAIN._replace(timeout_ms=limits.DURATION_MS_MAX),
    "deadline": PLAIN._replace(deadline_ms=5),
    "retry": PLAIN._replace(retry=Retry(1, 0, 1_000, 0, 1_000)),
    "unique": PLAIN._replace(unique=("key", task_spec.UNIQUE_PENDING)),
    "unique, running": PLAIN._replace(unique=("k" * 256, task_spec.UNIQUE_RUNNING)),
    "idempotency": PLAIN._replace(idempotency_key="order 7 "),
    "tags": PLAIN._replace(tags=("b", "a")),
    "headers": PLAIN._replace(headers=(("a", "line\nline"), ("b", ""))),
    "result_ttl": PLAIN._replace(result_ttl_ms=0),
    "all": Spec(ID, "t", b"p", "q", 1, "c", 2, None, 3, 4, 5, Retry(6), ("u", 0), "i", ("t",), (("h", "v"),), 7),
}


@pytest.mark.parametrize("task", GOOD.values(), ids=GOOD)
def test_spec_survives_a_round_trip(task: Spec) -> None:
    raw = encode(task)
    parsed = parse(raw)
    assert parsed == task
    assert type(parsed) is Spec
    assert type(parsed.retry) is Retry


@pytest.mark.parametrize("task", GOOD.values(), ids=GOOD)
def test_explicit_defaults_are_equivalent(task: Spec) -> None:
    """Encode every option that has a value, including defaults, in reverse order."""
    options: dict[int, Any] = {int(number): task[at] for number, at in task_spec.FIELD_OF.items()}
    options |= {11: dict(reversed(task.headers))}
    options = {number: value for number, value in reversed(options.items()) if value is not None}
    if task.not_before_ms is not None:
        del options[Option.DELAY_MS]
    assert parse(cbor.dumps([*task[:5], options])) == task


def test_encode_omits_defaults() -> None:
    assert encode(PLAIN) == b"\x83\x50" + ID + b"\x64echo\x45hello"
    assert parse(cbor.dumps([ID, "echo", b"hello", "default"])) == PLAIN
    assert parse(cbor.dumps([ID, "echo", b"hello", "default", 150])) == PLAIN
    assert parse(cbor.dumps([ID, "echo", b"hello", "default", 150, {}])) == PLAIN


def test_oversized_headers_are_accepted() -> None:
    """Longer headers are valid CBOR, and some encoders write them. Both decoding paths accept them."""
    five = b"\x58\x10" + ID + b"\x79\x00\x04echo" + b"\x5a\x00\x00\x00\x05hello" + b"\x78\x07default" + b"\x19\x00\x96"
    for head in (b"\x85", b"\x98\x05", b"\x99\x00\x05", b"\x9a\x00\x00\x00\x05", b"\x9b" + bytes(7) + b"\x05"):
        assert parse(head + five) == PLAIN
    for options in (b"\xa1\x18\x02\x07", b"\xb8\x01\x02\x07", b"\xb9\x00\x01\x02\x19\x00\x07"):
        for head in (b"\x86", b"\x98\x06"):
            assert parse(head + five + options) == PLAIN._replace(delay_ms=7)


def test_trailing_or_missing_bytes_are_rejected() -> None:
    for fields in ([ID, "t", b""], [ID, "t", b"", "q"], [ID, "t", b"", "q", 1], [ID, "t", b"", "q", 1, {2: 7}]):
        raw = cbor.dumps(fields)
        longer_head = bytes((0x98, len(fields))) + raw[1:]
        for complete in (raw, longer_head):
            parse(complete)
            with pytest.raises(InvalidRequest):
                parse(complete + b"\x00")
            with pytest.raises(InvalidRequest):
                parse(complete[:-1])


BAD_FIELDS: list[tuple[str, list[Any], str]] = [
    ("short id", [ID[:15], "t", b""], "id"),
    ("long id", [ID + b"x", "t", b""], "id"),
    ("text id", ["0123456789abcdef", "t", b""], "id"),
    ("no type", [ID, "", b""], "type"),
    ("long type", [ID, "t" * 129, b""], "type"),
    ("null type", [ID, None, b""], "type"),
    ("bytes type", [ID, b"t", b""], "type"),
    ("space before", [ID, " t", b""], "type"),
    ("space behind", [ID, "t ", b""], "type"),
    ("wide space", [ID, "t\u3000", b""], "type"),
    ("wide space before", [ID, "\u00a0é", b""], "type"),
    ("control", [ID, "a\nb", b""], "type"),
    ("NUL", [ID, "a\0b", b""], "type"),
    ("DEL", [ID, "a\x7fb", b""], "type"),
    ("C1 control", [ID, "a\x85b", b""], "type"),
    ("turned text", [ID, "a\u202eb", b""], "type"),
    ("text payload", [ID, "t", "p"], "payload"),
    ("null payload", [ID, "t", None], "payload"),
    ("array payload", [ID, "t", [b"p"]], "payload"),
    ("null queue", [ID, "t", b"", None], "queue"),
    ("no queue", [ID, "t", b"", ""], "queue"),
    ("long queue", [ID, "t", b"", "q" * 129], "queue"),
    ("low priority", [ID, "t", b"", "q", -1], "priority"),
    ("high priority", [ID, "t", b"", "q", 256], "priority"),
    ("boolean priority", [ID, "t", b"", "q", True], "priority"),
    ("float priority", [ID, "t", b"", "q", 1.0], "priority"),
    ("NaN priority", [ID, "t", b"", "q", float("nan")], "priority"),
    ("map as payload", [ID, "t", {"a": 1}], "payload"),
    ("too few", [ID, "t"], "spec"),
    ("too many", [ID, "t", b"", "q", 1, {}, 0], "spec"),
    ("null options", [ID, "t", b"", "q", 1, None], "spec"),
    ("array options", [ID, "t", b"", "q", 1, [1, "c"]], "spec"),
    ("id before options", [ID[:15], "t", b"", "q", 1, {}], "id"),
    ("type before options", [ID, " t", b"", "q", 1, {}], "type"),
    ("array type before options", [ID, ["t"], b"", "q", 1, {}], "type"),
    ("priority before options", [ID, "t", b"", "q", 256, {}], "priority"),
    ("negative priority before options", [ID, "t", b"", "q", -1, {}], "priority"),
]


@pytest.mark.parametrize(("fields", "named"), [case[1:] for case in BAD_FIELDS], ids=[case[0] for case in BAD_FIELDS])
def test_error_names_the_invalid_field(fields: list[Any], named: str) -> None:
    with pytest.raises(InvalidRequest) as caught:
        parse(cbor.dumps(fields))
    assert caught.value.detail["field"] == named
    assert named in caught.value.message


@pytest.mark.parametrize(("options", "named"), BAD_OPTIONS, ids=lambda value: repr(value)[:40])
def test_error_names_the_invalid_option(options: dict[Any, Any], named: str) -> None:
    with pytest.raises(InvalidRequest) as caught:
        parse(with_options(options))
    assert caught.value.detail["field"] == named


def test_unknown_option_is_unsupported() -> None:
    for option in Option:
        if option not in task_spec.FIELD_OF:
            with pytest.raises(Unsupported, match=option.name.lower()):
                parse(with_options({int(option): []}))
    for number in (0, max(Option) + 1, -1, 1 << 40):
        with pytest.raises(Unsupported, match=f"option {number} ") as caught:
            parse(with_options({number: 1}))
        assert caught.value.detail == {"field": "options", "value": number}


def test_size_limits_are_enforced() -> None:
    maximum = limits.PAYLOAD_BYTES_MAX
    assert len(parse(cbor.dumps([ID, "t", bytes(maximum)])).payload) == maximum
    assert len(parse(cbor.dumps([ID, "t", bytes(maximum), "q", 1, {2: 7}])).payload) == maximum
    for raw in (
        cbor.dumps([ID, "t", bytes(maximum + 1)]),
        cbor.dumps([ID, "t", bytes(maximum + 1), "q", 1, {2: 7}]),
        bytes(limits.SPEC_BYTES_MAX + 1),
        with_options({11: {"a": "v" * limits.HEADERS_BYTES_MAX}}),
        cbor.dumps([ID, "t", b"", "q", 1, {9: "k", 11: {"a": "é" * (limits.HEADERS_BYTES_MAX // 2)}}]),
    ):
        with pytest.raises(PayloadTooLarge) as caught:
            parse(raw)
        assert caught.value.detail["value"] > caught.value.detail["bound"]
    assert parse(with_options({11: {"a": "v" * (limits.HEADERS_BYTES_MAX - 1)}})).headers


def test_malformed_options_are_rejected() -> None:
    """The library does not build the options map, so ``parse`` must reject what the library would."""
    five = cbor.dumps([ID, "t", b"", "q", 1])[1:]
    for options in (
        b"\xa2\x02\x01\x02\x01",  # duplicate option
        b"\xa2\x02\x01\x18\x02\x01",  # duplicate option with a longer header
        b"\xbf\x02\x01\xff",  # indefinite
        b"\xa1\x02",  # no value
        b"\xa1\x02\x01\x00",  # something behind
        b"\xa1\x02\xc1\x01",  # tag
        b"\xa1\x02\xf9\x7e\x00",  # NaN
        b"\xa1\x80\x01",  # array as key
        b"\xa1\x0b\xa1\x80\x60",  # array as key of the headers
        b"\xa1\x0b\xa2\x61a\x60\x61a\x60",  # duplicate header
        cbor.dumps(dict.fromkeys(range(len(Option) + 1), 0)),  # more options than exist
        b"\xbb" + b"\xff" * 8,
        b"",
    ):
        with pytest.raises(InvalidRequest):
            parse(b"\x86" + five + options)


def test_array_keys_are_rejected_before_hashing() -> None:
    """An attacker could make thousands of array keys collide, so the first one is rejected."""
    keys = b"".join(b"\x82" + struct.pack(">BQBQ", 0x1B, n, 0x1B, n) + b"\x00" for n in range(1000))
    five = cbor.dumps([ID, "t", b"", "q", 1])[1:]
    with pytest.raises(InvalidRequest):
        parse(b"\x86" + five + b"\xa1\x0b\xb9\x03\xe8" + keys)


MUTABLE = [encode(task) for task in GOOD.values()]


@settings(max_examples=EXAMPLES_MAX)
@given(
    st.sampled_from(list(GOOD.values())),
    st.lists(st.tuples(st.integers(0, 60), st.integers(0, 255)), max_size=2),
    st.integers(0, 3),
)
def test_read_short_agrees_with_read_general(task: Spec, changes: list[tuple[int, int]], cut: int) -> None:
    raw = bytearray(encode(task))
    for at, byte in changes:
        raw[at % len(raw)] = byte
    short = task_spec._split_options_fast(bytes(raw[: len(raw) - cut]))
    if short is not None:
        assert short == task_spec._split_options(bytes(raw[: len(raw) - cut]))
    elif not changes and not cut:
        assert raw[:1] != b"\x86"


@settings(max_examples=EXAMPLES_MAX, deadline=None)
@given(st.sampled_from(MUTABLE), st.lists(st.tuples(st.integers(0, 200), st.integers(0, 255)), min_size=1, max_size=4))
def test_corrupt_spec_parses_or_raises_a_typed_error(raw: bytes, changes: list[tuple[int, int]]) -> None:
    damaged = bytearray(raw)
    for at, value in changes:
        damaged[at % len(damaged)] = value
    _parse_or_typed(bytes(damaged))


@settings(max_examples=EXAMPLES_MAX, deadline=None)
@given(
    st.binary(max_size=100), st.sampled_from([b"", b"\x83\x50", b"\x86\x50" + ID + b"\x61t\x40\x61q\x01", b"\x98\x06"])
)
def test_random_bytes_parse_or_raise_a_typed_error(raw: bytes, begin: bytes) -> None:
    _parse_or_typed(begin + raw)


def _parse_or_typed(raw: bytes) -> None:
    try:
        task = parse(raw)
    except InvalidRequest, PayloadTooLarge, Unsupported:
        return
    assert parse(encode(task)) == task


def test_name_validation_ignores_the_unicode_version() -> None:
    """Characters that were added to Unicode after Python 3.11 are accepted by every interpreter."""
    newer = "\U0001fadc\U0003134f\u0cf3"
    assert parse(encode(PLAIN._replace(type=newer))).type == newer


# ---- Batches -----------------------------------------------------------------------------------------


bare = st.one_of(
    st.tuples(st.binary(min_size=15, max_size=17), st.text(max_size=3), st.binary(max_size=30)),
    st.tuples(st.just(bytes(16)), st.sampled_from(["a", " a", "", "b" * 129]), st.just(b""), st.text(max_size=3)),
    st.tuples(
        st.just(bytes(16)),
        st.just("a"),
        st.one_of(st.just(b"x"), st.just("x")),
        st.just("q"),
        st.one_of(st.integers(-1, 256), st.booleans(), st.just(1.0)),
    ),
    st.tuples(st.just(bytes(16)), st.just("a"), st.just(b""), st.just("q"), st.just(1), st.just({1: 1})),
).map(cbor.dumps)


json_only = st.builds(
    lambda id, type, payload, queue, priority: cbor.dumps([id, type, payload, queue, priority, {1: JSON}]),
    st.sampled_from([bytes(16), bytes(15), "x"]),
    st.sampled_from(["t", "", " a"]),
    st.sampled_from([b"", b"p" * 300, JSON_OPTIONS, "p"]),
    st.sampled_from(["q", ""]),
    st.sampled_from([0, 255, 256, -1]),
)


@settings(max_examples=300)
@given(st.lists(st.one_of(bare, st.just(encode(Spec(bytes(16), "t", b"p"))), json_only), min_size=1, max_size=4))
def test_batch_parsing_agrees_with_parse(raws: list[bytes]) -> None:
    assert [parse_outcome(raw) for raw in raws] == [
        (type(actual), actual.message) if isinstance(actual, TqError) else actual for actual in parse_each(raws)
    ]


def test_batch_parsing_keeps_the_fields_of_each_task() -> None:
    kinds: list[dict[str, Any]] = [{}, {"queue": "q"}, {"priority": 1}, {"content_type": JSON}, {"timeout_ms": 60_000}]
    cases = itertools.product([0, 23, 24, 256, 70_000], ["t", "u" * 30], kinds)
    specs = [Spec(bytes([at]) * 16, name, bytes([at]) * size, **kind) for at, (size, name, kind) in enumerate(cases)]
    raws = list(map(encode, specs))
    assert parse_each(raws) == list(map(parse, raws))


def parse_outcome(raw: bytes) -> Any:
    """Return the parsed spec, or the error's class and message."""
    try:
        return parse(raw)
    except TqError as error:
        return type(error), error.message


def test_parse_each_accepts_an_empty_batch() -> None:
    assert parse_each([]) == []


def test_longer_encodings_are_parsed() -> None:
    raw = b"\x83" + cbor.dumps(bytes(16)) + cbor.dumps("t") + b"\x58\x01p"
    assert parse(raw).payload == b"p"
    assert parse_each([raw]) == [parse(raw)]


# ---- Fast paths --------------------------------------------------------------------------------------


def raw_of(payload: bytes, options: Any) -> bytes:
    return cbor.dumps([bytes(16), "t", payload, "q", 7, options])


@pytest.mark.parametrize("size", [0, 30, SMALL_BYTES_MAX, SMALL_BYTES_MAX * 2])
def test_json_fast_path_agrees_with_the_general_path(size: int) -> None:
    """Small specs take the fast path, and large ones the general path."""
    payload = (JSON_OPTIONS * size)[:size]  # Every part of it looks like the end of the spec.
    raw = raw_of(payload, {1: JSON})
    assert raw.endswith(JSON_OPTIONS)
    assert parse(raw) == Spec(bytes(16), "t", payload, "q", 7, JSON)
    assert options_of(raw) == {Option.CONTENT_TYPE}
    assert encode(parse(raw)) == raw


def test_option_that_ends_like_json_is_parsed_correctly() -> None:
    header = "\u00e1\x01p" + JSON  # It ends with the same bytes as JSON_OPTIONS.
    raw = raw_of(b"p", {11: {"h": header}})
    assert raw.endswith(JSON_OPTIONS)
    assert parse(raw).headers == (("h", header),)


@pytest.mark.parametrize(
    "raw",
    [
        b"\x86" + JSON_OPTIONS,
        b"\x86" + cbor.dumps(bytes(16)) + JSON_OPTIONS,
        raw_of(b"p", {1: JSON})[:-1],
        raw_of(b"p", {1: JSON}) + b"x",
        b"\x87" + raw_of(b"p", {1: JSON})[1:],
        b"\x85" + raw_of(b"p", {1: JSON})[1:],
    ],
)
def test_malformed_spec_that_ends_like_json_is_rejected(raw: bytes) -> None:
    with pytest.raises(InvalidRequest):
        parse(raw)


def test_option_cache_distinguishes_different_bytes() -> None:
    for timeout in (5, 6, 5):
        assert parse(raw_of(b"p", {5: timeout, 1: "a/b"})).timeout_ms == timeout
    for _ in range(2):
        with pytest.raises(InvalidRequest, match="timeout_ms"):
            parse(raw_of(b"p", {5: 0}))
    long = {"h" * 100: "v" * 500}
    assert parse(raw_of(b"p", {11: long})).headers == tuple(long.items())


@pytest.mark.parametrize("options", [{}, {"timeout_ms": 5, "retry": Retry(7)}, {"fair_key": "k"}])
@pytest.mark.parametrize(("type_chars", "payload_bytes"), [(1, 0), (23, 23), (24, 24), (4, 256)])
def test_tasks_with_one_template_parse_alike_even_if_they_are_corrupt(options, type_chars, payload_bytes):
    valid = encode(Spec(ID, "t" * type_chars, bytes(payload_bytes), **options))
    raws = [valid, encode(Spec(ID[::-1], "t" * type_chars, b"other", **options)), valid + b"\0"]
    for at in range(len(valid)):
        raws.append(valid[:at])
        raws += [valid[:at] + bytes([byte]) + valid[at + 1 :] for byte in b"\0\x3f\x40\x41\x58\x59\x5a\x5f\x78\x86"]
    firsts: dict[bytes, tuple[Spec | None, bool]] = {}
    for raw in raws:
        if split := task_spec.split_payload(raw):
            template, payload = split
            spec, has_option = task_spec.parse_valid([raw]).get(0), has_newer_option([raw])
            first, first_has_option = firsts.setdefault(template, (spec, has_option))
            assert spec == (first and task_spec.parse_like(first, raw, payload))
            assert has_option == first_has_option
    assert (parse(valid), has_newer_option([valid])) in firsts.values()


@pytest.mark.parametrize("payload_bytes", [0, 1_000, 70_000])
@pytest.mark.parametrize("position", range(3))
def test_one_task_with_a_newer_option_is_found_in_its_batch(payload_bytes, position):
    specs = [Spec(ID, "echo", bytes(payload_bytes), retry=Retry(7))] * 3
    assert not has_newer_option(map(encode, specs))
    specs[position] = specs[position]._replace(fair_key="k")
    assert has_newer_option(map(encode, specs))
    assert not task_spec.has_any_option(map(encode, specs), frozenset({Option.DEPENDS_ON}))
    raw = encode(specs[position])
    malformed = raw.replace(b"echo", b"\xffcho")
    assert not has_newer_option([malformed])
    assert has_newer_option([malformed, raw])


def test_option_is_found_in_every_encoding_of_its_number():
    fields = cbor.dumps([ID, "t", b"", "default", 150, {}])[:-1]
    for number in task_spec.FIRST_FORMAT:
        head = bytes((number,)) if number < 24 else bytes((0x18, number))
        for written in (head, bytes((0x18, number)), bytes((0x19, 0, number)), bytes((0x1A, 0, 0, 0, number))):
            assert has_newer_option([fields + b"\xa1" + written + b"\x01"]), (number, written)
    assert not has_newer_option([fields + b"\xa1\x01\x61a"])


def has_newer_option(encoded_tasks):
    return task_spec.has_any_option(encoded_tasks, frozenset(task_spec.FIRST_FORMAT))
