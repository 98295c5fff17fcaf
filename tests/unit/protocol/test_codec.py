"""Tests for encoding, decoding and validating every message."""

import os
from typing import Any

import attrs
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.unit.protocol.cases import CASES, ERROR, ID, OP, SESSION, UNKNOWN_REQUEST_TYPE
from tq import limits
from tq.errors import InvalidRequest, PayloadTooLarge, ProtocolError, TqError, Unsupported
from tq.model import cbor
from tq.protocol import codec
from tq.protocol import fields as f
from tq.protocol import messages as m
from tq.protocol.codec import MESSAGES, REPLY_BIT, REQUEST_TYPES, decode, encode, message_name
from tq.protocol.frames import FrameReader
from tq.protocol.messages import Message

EXAMPLES_MAX = 20_000 if os.environ.get("TQ_LONG") else 400
NAMES = [f"{at}-{type(message).__name__}" for at, (message, _) in enumerate(CASES)]


def test_every_message_has_a_case() -> None:
    assert {type(message) for message, _ in CASES} == set(MESSAGES.values())


def test_each_request_has_its_reply() -> None:
    requests = {type_ for type_ in MESSAGES if type_ in REQUEST_TYPES}
    replies = {type_ for type_ in MESSAGES if type_ & REPLY_BIT} - {m.ErrorReply.TYPE}
    assert {type_ | REPLY_BIT for type_ in requests} == replies
    for type_, cls in MESSAGES.items():
        first = attrs.fields(cls)[0].name
        assert (first == "rid") == (type_ in REQUEST_TYPES or bool(type_ & REPLY_BIT))


@pytest.mark.parametrize(("message", "frame"), CASES, ids=NAMES)
def test_encoding_matches_expected_bytes(message: Message, frame: str) -> None:
    raw = encode(message)
    assert f"{raw[:4].hex()} {raw[4:5].hex()} {raw[5:].hex()}" == frame


@pytest.mark.parametrize(("message", "frame"), CASES, ids=NAMES)
@pytest.mark.parametrize("how", ["whole", "byte by byte", "with a tail"])
def test_decoding_matches_expected_message(message: Message, frame: str, how: str) -> None:
    raw = bytes.fromhex(frame)
    reader = FrameReader(limits.FRAME_BYTES_MAX)
    pieces = {"whole": [raw], "byte by byte": [bytes((byte,)) for byte in raw], "with a tail": [raw + raw[:6]]}[how]
    received = []
    for piece in pieces:
        reader.receive(piece)
        while (next_frame := reader.next_frame()) is not None:
            received.append(decode(*next_frame))
    assert received == [message]
    assert reader.is_at_boundary == (how != "with a tail")


@pytest.mark.parametrize(("message", "frame"), CASES, ids=NAMES)
def test_trailing_defaults_can_be_omitted(message: Message, frame: str) -> None:
    fields = list(attrs.astuple(message, recurse=False))
    is_required = [field.default is attrs.NOTHING for field in attrs.fields(type(message))].count(True)
    while len(fields) > is_required:
        fields.pop()
        cut = decode(message.TYPE, cbor.dumps(fields))
        assert cut == type(message)(*fields)
    fields.pop()
    with pytest.raises(ProtocolError, match=message_name(type(message))):
        decode(message.TYPE, cbor.dumps(fields))


# ---- invalid messages ------------------------------------------------------------------------------

NAN = float("nan")
LONG = "n" * 129


def bad(message: Message, **changes: Any) -> tuple[int, bytes]:
    """Return the frame of ``message`` with fields that may be invalid."""
    fields = attrs.asdict(message, recurse=False) | changes
    return message.TYPE, cbor.dumps(list(fields.values()))


SUBMIT = m.SubmitTask(1, [b"spec"])
GET = m.GetTask(1, ID)
CLAIM = m.ClaimTask(1, SESSION, 1, [], 1, 0)
RESULT = m.TaskResult(1, SESSION, [])
BEAT = m.Heartbeat(1, SESSION, [])
REGISTER = m.RegisterWorker(1, SESSION, "w", ["t"], ["q"])
RETRY = m.RetryTasks(1, OP, [ID])
LIST = m.ListTasks(1, {})


def item(outcome: Any, body: Any, id: Any = ID, fence: Any = 1) -> tuple[int, bytes]:
    return bad(RESULT, items=[[id, fence, outcome, body]])


WRONG_KIND = [
    *[bad(SUBMIT, rid=rid) for rid in (-1, 1 << 32, None, "1", 1.5, True, b"1", [1], NAN)],
    *[bad(SUBMIT, specs=specs) for specs in (None, b"spec", {}, [1], ["spec"], [b"spec", None], "spec")],
    *[bad(SUBMIT, atomic=atomic) for atomic in (None, 0, 1, "true")],
    *[bad(GET, id=id) for id in (None, "0123456789abcdef", 7, [ID])],
    *[bad(GET, parts=parts) for parts in (None, 1.5, True, "7", NAN)],
    *[bad(GET, min_index=index) for index in (None, 1.5, False)],
    *[bad(CLAIM, queues=queues) for queues in (None, "mail", [1], [b"mail"], {"mail": 1})],
    *[bad(CLAIM, session=session) for session in (None, "s" * 16, 1)],
    *[bad(RESULT, items=items) for items in (None, {}, [1], [[ID, 1, 0]], [[ID, 1, 2, None, None]], [{}], b"")],
    *[bad(BEAT, tasks=tasks) for tasks in (None, [ID], [[ID]], [[ID, 1, 1]], [[1, ID]], [[ID, True]], [[ID, 1.5]])],
    *[bad(BEAT, stats=stats) for stats in (None, [], 1, {"a": NAN}, {"a": float("inf")}, {"a": -(1 << 64)})],
    (BEAT.TYPE, b"\x84\x01\x50" + SESSION + b"\x80\xa1\x61a\xf7"),  # undefined
    (BEAT.TYPE, b"\x84\x01\x50" + SESSION + b"\x80\xa1\x61a\xe0"),  # a simple value
    (BEAT.TYPE, b"\x84\x01\x50" + SESSION + b"\x80\xa1\x41a\x00"),  # a key that is bytes
    *[bad(REGISTER, name=name) for name in (None, 1, b"w")],
    *[bad(RETRY, ids=ids) for ids in (ID, [None], ["x"], {})],
    *[bad(RETRY, filter=filter_) for filter_ in ([], "dead", 1)],
    *[bad(LIST, cursor=cursor) for cursor in ("c", 1, [])],
    *[bad(m.Subscribe(1), after=after) for after in (1, [1], [1, 2, 3], [1, None], {})],
    *[item(outcome, ["t", b""]) for outcome in (None, True, 0.5, "0")],
    *[item(0, body) for body in (None, b"", ["t"], ["t", "r"], [b"t", b"r"], ["t", b"r", 1], {"t": b"r"})],
    *[
        item(1, body)
        for body in (
            None,
            [],
            [["E", "m"], False, None],
            [["E", "m", 1], False, None],
            [["E", "m", "t"], 0, None],
            [["E", "m", "t"], False, 1.5],
            ["E", False, None],
        )
    ],
    *[item(2, body) for body in (0, False, [], "")],
    *[item(3, body) for body in (None, 1.5, "5", True)],
    *[item(4, body) for body in (0, [None])],
    *[item(2, None, id=id, fence=fence) for id, fence in (("x" * 16, 1), (None, 1), (ID, None), (ID, True), (ID, "1"))],
]


@pytest.mark.parametrize("frame", WRONG_KIND, ids=lambda frame: f"{frame[0]:02x}-{frame[1].hex()[:60]}")
def test_wrong_field_type_is_a_protocol_error(frame: tuple[int, bytes]) -> None:
    with pytest.raises(ProtocolError):
        decode(*frame)


OUT_OF_BOUNDS: list[tuple[tuple[int, bytes], str]] = [
    (bad(SUBMIT, specs=[b""] * 1_001), "SUBMIT_TASK.specs"),
    (bad(GET, id=ID[:15]), "GET_TASK.id"),
    (bad(GET, id=ID + b"x"), "GET_TASK.id"),
    (bad(GET, parts=16), "GET_TASK.parts"),
    (bad(GET, parts=-1), "GET_TASK.parts"),
    (bad(GET, min_index=1 << 63), "GET_TASK.min_index"),
    (bad(GET, min_index=-1), "GET_TASK.min_index"),
    (bad(CLAIM, queues=[""]), "item 0 of CLAIM_TASK.queues"),
    (bad(CLAIM, queues=[LONG]), "item 0 of CLAIM_TASK.queues"),
    (bad(CLAIM, queues=["q"] * 101), "CLAIM_TASK.queues"),
    (bad(CLAIM, max_n=0), "CLAIM_TASK.max_n"),
    (bad(CLAIM, max_n=1_001), "CLAIM_TASK.max_n"),
    (bad(CLAIM, wait_ms=30_001), "CLAIM_TASK.wait_ms"),
    (bad(CLAIM, seq=-1), "CLAIM_TASK.seq"),
    (bad(CLAIM, session=b""), "CLAIM_TASK.session"),
    (bad(m.WaitTask(1, ID, 0), wait_ms=30_001), "WAIT_TASK.wait_ms"),
    (bad(REGISTER, name=""), "REGISTER_WORKER.name"),
    (bad(REGISTER, name=LONG), "REGISTER_WORKER.name"),
    (bad(REGISTER, types=["t"] * 1_001), "REGISTER_WORKER.types"),
    (bad(REGISTER, info={str(n): n for n in range(65)}), "REGISTER_WORKER.info"),
    (bad(REGISTER, info={"a": "x" * 1_025}), "REGISTER_WORKER.info.a"),
    (bad(REGISTER, info={"a": {}}), "REGISTER_WORKER.info.a"),
    (bad(REGISTER, info={LONG: 1}), "REGISTER_WORKER.info"),
    (bad(LIST, limit=0), "LIST_TASKS.limit"),
    (bad(LIST, limit=1_001), "LIST_TASKS.limit"),
    (bad(LIST, cursor=bytes(1_025)), "LIST_TASKS.cursor"),
    (bad(m.CancelTask(1, [], 0), ids=[ID[:15]]), "CANCEL_TASK.ids"),
    (bad(m.CancelTask(1, [], 0), ids=[ID] * 1_001), "CANCEL_TASK.ids"),
    (bad(m.CancelTask(1, [], 0), grace_ms=-1), "CANCEL_TASK.grace_ms"),
    (bad(RETRY, delay_ms=limits.DURATION_MS_MAX + 1), "RETRY_TASKS.delay_ms"),
    (bad(RETRY, limit=0), "RETRY_TASKS.limit"),
    (bad(BEAT, tasks=[[ID[:15], 1]]), "item 0 of HEARTBEAT.tasks"),
    (bad(BEAT, tasks=[[ID, -1]]), "item 0 of HEARTBEAT.tasks"),
    (bad(BEAT, tasks=[[ID, 1]] * 1_001), "HEARTBEAT.tasks"),
    (bad(RESULT, items=[[ID, 1, 2, None]] * 1_001), "TASK_RESULT.items"),
    (item(99, None), "outcome in item 0 of TASK_RESULT.items"),
    (item(7, [[[ID, True]] * 1_001, None, True]), "body in item 0 of TASK_RESULT.items"),
    (item(-1, None), "outcome in item 0 of TASK_RESULT.items"),
    (item(2, None, id=b""), "item 0 of TASK_RESULT.items"),
    (item(2, None, fence=1 << 63), "item 0 of TASK_RESULT.items"),
    (item(0, [LONG, b""]), "content type in item 0 of TASK_RESULT.items"),
    (item(1, [["E", "m", "t"], False, -1]), "failure in item 0 of TASK_RESULT.items"),
    (item(3, -1), "delay in item 0 of TASK_RESULT.items"),
    (item(0, ["t", bytes(limits.RESULT_BYTES_MAX + 1)]), "result"),
    (bad(m.Hello(1, 1, 1, "c"), client="c" * 257), "HELLO.client"),
    (bad(m.Hello(1, 1, 1, "c"), version_min=-1), "HELLO.version_min"),
]


@pytest.mark.parametrize(("frame", "named"), OUT_OF_BOUNDS, ids=[named for _, named in OUT_OF_BOUNDS])
def test_out_of_range_field_fails_only_its_request(frame: tuple[int, bytes], named: str) -> None:
    with pytest.raises((InvalidRequest, PayloadTooLarge)) as caught:
        decode(*frame)
    assert named in str(caught.value.detail["field"])
    assert caught.value.detail["rid"] == 1


@pytest.mark.parametrize(
    ("frame", "fragment"),
    [
        (bad(GET, id=None), "GET_TASK.id is null: it must be a byte string"),
        (bad(GET, id=b"\x01\xff"), "GET_TASK.id is h'01ff': it must be a byte string of 16"),
        (bad(SUBMIT, atomic="yes"), 'SUBMIT_TASK.atomic is "yes": it must be a boolean'),
        (bad(CLAIM, queues=["a", "b", ""]), 'item 2 of CLAIM_TASK.queues is ""'),
        (bad(BEAT, tasks=[[ID, 1], [ID]]), "item 1 of HEARTBEAT.tasks is [h'"),
        (bad(RESULT, items=[[ID, 1, 2, None], [ID, 2, 99, None]]), "the outcome in item 1 of TASK_RESULT.items is 99"),
        (bad(RETRY, filter={"queue": None}), 'RETRY_TASKS.filter."queue" is null: it must be non-null'),
        (bad(LIST, filter={"state": None}), "Omit the field"),
        ((GET.TYPE, cbor.dumps([7])), "GET_TASK is missing required fields: id."),
        ((GET.TYPE, cbor.dumps({"id": True})), 'the body of GET_TASK is {"id": true}: it must be the array [rid, id,'),
        (bad(GET, id="x" * 10_000_000), "..."),
    ],
)
def test_rejections_use_protocol_terms(frame: tuple[int, bytes], fragment: str) -> None:
    with pytest.raises((ProtocolError, InvalidRequest)) as caught:
        decode(*frame)
    assert fragment in caught.value.message
    assert len(caught.value.message) < 250


def test_type_error_names_field_and_request() -> None:
    with pytest.raises(ProtocolError) as caught:
        decode(*bad(GET, rid=5, parts="all"))
    assert caught.value.detail == {"field": "GET_TASK.parts", "value": '"all"', "bound": "an integer", "request": 5}


def test_whole_floats_are_integers() -> None:
    """JavaScript, Lua and PHP encode integers from 2**32 as floats, and fencing tokens reach that in weeks."""
    fence = 5 << 32
    assert decode(*bad(BEAT, tasks=[[ID, float(fence)]])) == attrs.evolve(BEAT, tasks=[[ID, fence]])
    assert decode(*item(2, None, fence=float(fence))) == m.TaskResult(1, SESSION, [[ID, fence, 2, None]])
    for fence_ in (0.5, float(1 << 60), NAN):
        with pytest.raises(ProtocolError, match=r"HEARTBEAT\.tasks"):
            decode(*bad(BEAT, tasks=[[ID, fence_]]))


def test_invalid_reply_gets_no_response() -> None:
    for frame in (
        bad(m.SubmitReply(1, 1, []), index=-1),
        bad(m.SubmitReply(1, 1, []), items=[256]),
        bad(m.SubmitReply(1, 1, []), items=[[1, 4, ID[:15], None]]),
        bad(m.SubmitReply(1, 1, []), items=[[5, None, None, ["INVALID"]]]),
        bad(m.ClaimReply(1, 1, []), grants=[[b"", 1, 0, 1, 30_000, None]]),
        bad(m.ClaimReply(1, 1, []), grants=[[b"", 1, 0, None, 30_000, None, None]]),
        *(
            bad(m.ClaimReply(1, 1, []), grants=[[b"", *[1] * index, number, *[1] * (4 - index), None]])
            for index in range(5)
            for number in (-1, 1 << 63, True)
        ),
        bad(m.ErrorReply(1, ERROR), error=["INVALID", "m", False, None, None, "caller", []]),
        bad(m.ErrorReply(1, ERROR), error=["INVALID", "m", False, None, None, "caller", {"a": NAN}]),
        bad(m.ErrorReply(1, ERROR), rid=-1),
        bad(m.GetReply(1, 1, {}), task=[]),
        bad(m.Event(1, []), events=[[1, 2, 3]]),
        bad(m.HeartbeatReply(1, [], [], False), cancel=[[ID, 1]]),
        bad(m.GoAway(""), leader=7),
    ):
        with pytest.raises(ProtocolError):
            decode(*frame)


def test_unknown_request_gets_error_reply() -> None:
    for type_ in range(0x100):
        if type_ in MESSAGES:
            continue
        body = cbor.dumps([77, "whatever", {"a": 1}])
        if type_ in REQUEST_TYPES:
            with pytest.raises(Unsupported, match=f"{type_:#04x}") as caught:
                decode(type_, body)
            assert caught.value.detail == {"type": type_, "rid": 77}
            for other in ([], {}, [None], [True], [-1], [1 << 32], 7):
                with pytest.raises(Unsupported) as caught:
                    decode(type_, cbor.dumps(other))
                assert caught.value.detail["rid"] is None
            for raw in (b"", b"\xff", body + b"\x00"):
                with pytest.raises(ProtocolError):
                    decode(type_, raw)
        else:
            with pytest.raises(ProtocolError):
                decode(type_, body)


def test_fields_of_later_version_are_rejected_by_name() -> None:
    with pytest.raises(Unsupported, match="SUBMIT_TASK has 9 fields") as caught:
        decode(SUBMIT.TYPE, cbor.dumps([9, [b""], False, None, None, None, None, None, "new"]))
    assert caught.value.detail["rid"] == 9
    with pytest.raises(ProtocolError):
        decode(SUBMIT.TYPE, cbor.dumps([None, [b""], False, None, None, None, None, None, "new"]))
    with pytest.raises(ProtocolError):
        decode(m.SubmitReply.TYPE, cbor.dumps([9, 1, [], None, "new"]))


@pytest.mark.parametrize(
    "body", [b"", b"\x80", b"\xa0", b"\x00", b"\xf6", b"\x81\x01" + b"\x00", b"\x9f\x01\xff", b"\xc1\x81\x01"]
)
def test_malformed_bodies_are_rejected(body: bytes) -> None:
    for type_ in MESSAGES:
        with pytest.raises(ProtocolError):
            decode(type_, body)


# ---- random input ----------------------------------------------------------------------------------


def _valid_or_typed(type_: int, body: bytes) -> None:
    rejection: TqError | None = None
    try:
        message = decode(type_, body)
    except ProtocolError:
        return
    except (InvalidRequest, PayloadTooLarge, Unsupported) as error:
        rejection = error
    if rejection is not None:
        assert type_ in REQUEST_TYPES
        rid = rejection.detail["rid"]
        assert (rid is None and isinstance(rejection, Unsupported)) or 0 <= rid < 1 << 32
        return
    again = encode(message)
    assert decode(again[4], again[5:]) == message


@settings(max_examples=EXAMPLES_MAX, deadline=None)
@given(st.integers(0, 255) | st.sampled_from(sorted(MESSAGES)), st.binary(max_size=60))
def test_decoder_handles_arbitrary_bytes(type_: int, body: bytes) -> None:
    _valid_or_typed(type_, body)


@settings(max_examples=EXAMPLES_MAX, deadline=None)
@given(
    st.sampled_from([bytes.fromhex(frame) for _, frame in CASES]),
    st.lists(st.tuples(st.integers(0, 400), st.integers(0, 255)), min_size=1, max_size=4),
)
def test_decoder_handles_corrupt_frames(frame: bytes, changes: list[tuple[int, int]]) -> None:
    body = bytearray(frame[5:])
    for at, value in changes:
        body[at % len(body)] = value
    _valid_or_typed(frame[4], bytes(body))


VALUES = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(1 << 64), (1 << 64) - 1)
    | st.text(max_size=5)
    | st.just(ID)
    | st.binary(max_size=5)
    | st.floats(),
    lambda inner: (
        st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=3) | st.binary(max_size=3), inner, max_size=3)
    ),
    max_leaves=8,
)


@settings(max_examples=EXAMPLES_MAX, deadline=None)
@given(st.sampled_from([message for message, _ in CASES]), st.data())
def test_decoder_handles_arbitrary_field_value(message: Message, data: st.DataObject) -> None:
    fields = list(attrs.astuple(message, recurse=False))
    at = data.draw(st.integers(0, len(fields) - 1))
    fields[at] = data.draw(VALUES)
    _valid_or_typed(message.TYPE, cbor.dumps(fields))


@settings(max_examples=EXAMPLES_MAX, deadline=None)
@given(
    st.integers(0, 8), st.one_of(VALUES, st.sampled_from([0, -1, True, f.U63_MAX, f.U63_MAX + 1])), st.integers(6, 10)
)
def test_fast_grant_check_agrees_with_full_check(at: int, value: Any, length: int) -> None:
    """The fast path accepts no grant that the full validation rejects."""
    grant = [b"spec", 1, 0, 1 << 40, 30_000, None, None, b"kept", [[""], [], None], 0][:length]
    if at < length:
        grant[at] = value
    outcomes: list[Any] = []
    for check in (f.grants("grants"), f.array(f.grant, limits.CLAIM_TASKS_MAX)("grants")):
        try:
            check([[b"", 1, 0, 1, 1, None, None], grant])
            outcomes.append(None)
        except TqError as error:
            outcomes.append((type(error), error.message))
    assert outcomes[0] == outcomes[1]


@pytest.mark.parametrize("type_", [m.CancelTask.TYPE, m.SubmitTask.TYPE, m.Keys.TYPE, UNKNOWN_REQUEST_TYPE])
def test_request_with_too_many_values_is_not_decoded(monkeypatch: pytest.MonkeyPatch, type_: int) -> None:
    """Decoding it would block the broker for seconds."""
    read = []
    monkeypatch.setattr(codec, "loads_shaped", read.append)
    with pytest.raises(ProtocolError, match="more than 100,000"):
        codec.decode(type_, cbor.dumps([1, [[]] * 1_000_000]))
    assert read == []


def test_large_request_with_few_values_is_decoded() -> None:
    request = m.SubmitTask(1, [bytes(12_000)] * 1_000)
    assert codec.decode(request.TYPE, codec.encode(request)[5:]) == request


# ---- Cached fields ----
# A cached field check skips only a value that is identical to a valid one.


def test_repeated_value_is_checked_once():
    checked = []
    check = f.cached(lambda _field: checked.append)("manifest")
    for value in (["a"], ["a"], ["b"]):
        check(value)
    assert checked == [["a"], ["b"]]


def test_equal_value_of_another_type_is_always_rejected():
    check = f.cached(f.row(f.flag))("manifest")
    check([True])
    for _ in range(2):
        with pytest.raises(ProtocolError):
            check([1])
