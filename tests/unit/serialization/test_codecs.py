"""``JsonCodec``: calls and results become JSON, bytes pass through, and errors name the argument."""

import gc
import json
import pickle
import weakref
from dataclasses import make_dataclass
from decimal import Decimal
from typing import Any

import pytest

from tests.unit.app.shapes import ORDER, ROUND_TRIPS, Item, Order
from tq.errors import InvalidRequest
from tq.serialization.codecs import BYTES, CACHED_HINTS_MAX, JSON, Hints, JsonCodec

CODEC = JsonCodec()
SEND = Hints(to=list[Any], body=str, order=Order)


def call(hints: Hints, **arguments: Any) -> Any:
    content_type, data = CODEC.encode(arguments, hints)
    return JsonCodec().decode(data, content_type, hints)


def test_call_is_encoded_as_one_object() -> None:
    content_type, data = CODEC.encode({"to": ["a"], "body": "ü"}, SEND)
    assert content_type == JSON
    assert data == '{"to":["a"],"body":"ü"}'.encode()
    assert CODEC.decode(data, content_type, SEND) == {"to": ["a"], "body": "ü"}
    assert call(SEND, order=ORDER) == {"order": ORDER}
    assert call(SEND) == {}


@pytest.mark.parametrize(("hint", "value"), ROUND_TRIPS, ids=lambda part: str(part)[:60])
def test_arguments_and_results_round_trip(hint: Any, value: Any) -> None:
    hints = Hints(first=int, value=hint)
    assert call(hints, first=1, value=value) == {"first": 1, "value": value}
    content_type, data = CODEC.encode(value, hint)
    back = JsonCodec().decode(data, content_type, hint)
    assert back == value
    assert type(back) is type(value)


def test_error_names_the_argument_and_location() -> None:
    with pytest.raises(InvalidRequest) as caught:
        CODEC.encode({"body": "x", "to": [0, 1, 2, {"x": {1}}]}, SEND)
    assert caught.value.message.startswith("argument 'to'[3].x: a value of type set ")
    assert caught.value.detail["field"] == "argument 'to'[3].x"
    with pytest.raises(InvalidRequest, match=r"^argument 'order'\.items\[0\]\.price: "):
        CODEC.encode({"order": Order(ORDER.id, [Item("a", "x")], ORDER.at)}, SEND)  # type: ignore[arg-type]
    with pytest.raises(InvalidRequest, match=r"^argument 'body': must be str, not an int \(5\)"):
        CODEC.encode({"body": 5}, SEND)
    with pytest.raises(InvalidRequest, match=r"^the result\[0\]: must be int"):
        CODEC.encode(["a"], list[int])
    endless: list[Any] = []
    endless.append(endless)
    with pytest.raises(InvalidRequest, match=r"^the result(\[0\]){33}\[\.\.\.: the value is nested deeper"):
        CODEC.encode(endless, Any)
    with pytest.raises(InvalidRequest, match=r"^argument 'body': .*unpaired surrogate"):
        CODEC.encode({"to": [], "body": "\ud800"}, SEND)


def test_single_bytes_argument_is_the_raw_payload() -> None:
    hints = Hints(data=bytes)
    raw = bytes(range(256))
    assert CODEC.encode({"data": raw}, hints) == (BYTES, raw)
    assert CODEC.encode({"data": bytearray(raw)}, hints) == (BYTES, raw)
    assert CODEC.encode({"data": b""}, hints) == (BYTES, b"")
    assert CODEC.decode(b'{"data":1}', "", hints) == {"data": b'{"data":1}'}
    with pytest.raises(InvalidRequest, match="argument 'data' is 'x': must be bytes"):
        CODEC.encode({"data": "x"}, hints)
    with pytest.raises(InvalidRequest, match=r"argument 'data' cannot be omitted"):
        CODEC.encode({}, hints)


def test_bytes_among_other_arguments_use_base64() -> None:
    hints = Hints(name=str, data=bytes)
    _, data = CODEC.encode({"name": "a", "data": b"\x00\xff"}, hints)
    assert json.loads(data) == {"name": "a", "data": "AP8="}
    assert call(hints, name="a", data=b"\x00\xff") == {"name": "a", "data": b"\x00\xff"}


@pytest.mark.parametrize("hint", [bytes, Any, bytes | None], ids=str)
def test_bytes_result_is_not_encoded(hint: Any) -> None:
    assert CODEC.encode(b"\x00\xff", hint) == (BYTES, b"\x00\xff")
    assert CODEC.decode(b"\x00\xff", BYTES, hint) == b"\x00\xff"
    assert CODEC.decode(b"", BYTES, hint) == b""
    assert CODEC.encode(memoryview(b"ab"), hint) == (BYTES, b"ab")


def test_result_is_decoded_by_content_type() -> None:
    assert CODEC.decode(b"5", JSON, int) == 5
    assert CODEC.decode(b"5", "application/json; charset=utf-8", int) == 5
    assert CODEC.decode(b"", JSON, Any) is None
    assert CODEC.decode(b'"1.10"', JSON, Decimal) == Decimal("1.10")
    with pytest.raises(InvalidRequest, match=r"the result .*image/png.*application/json"):
        CODEC.decode(b"x", "image/png", int)
    with pytest.raises(InvalidRequest, match="the result: must be int, not a string"):
        CODEC.decode(b'"x"', JSON, int)


@pytest.mark.parametrize(
    ("data", "expected_text"),
    [
        (b"{", "the payload is not valid JSON"),
        (b"\xff", "the payload is not valid JSON"),
        (b"[1]", "must be a JSON object"),
        (b'{"body":NaN}', "NaN is not valid JSON"),
        (b"[" * 100_000, "the payload is not valid JSON"),
        (b'{"body":5}', "argument 'body': must be str, not a number"),
    ],
)
def test_invalid_payload_is_rejected(data: bytes, expected_text: str) -> None:
    with pytest.raises(InvalidRequest, match=expected_text):
        CODEC.decode(data, JSON, SEND)


def test_payload_content_type_is_checked() -> None:
    """A payload from a shell has no useful content type. An explicit non-JSON type is rejected."""
    assert CODEC.decode(b'{"body":"a"}', BYTES, SEND) == {"body": "a"}
    assert CODEC.decode(b"", "", SEND) == {}
    with pytest.raises(InvalidRequest, match=r"the payload .*application/msgpack"):
        CODEC.decode(b"x", "application/msgpack", SEND)


def test_unknown_arguments_are_passed_on() -> None:
    """Binding to the function's signature rejects them later."""
    assert CODEC.decode(b'{"cc":[1],"body":"a"}', JSON, SEND) == {"cc": [1], "body": "a"}


def test_check_rejects_unserializable_types() -> None:
    CODEC.check(Order, "x")
    with pytest.raises(InvalidRequest, match="argument 'x': the type type cannot be serialized"):
        CODEC.check(type, "argument 'x'")


def test_codec_can_be_pickled_after_it_has_checked_a_type() -> None:
    codec = JsonCodec()
    codec.check(Order, "the result")
    pickle.loads(pickle.dumps(codec)).check(Order, "the result")


def test_hint_that_is_built_for_each_call_is_not_retained() -> None:
    codec = JsonCodec()
    codec.encode([ORDER], list[Order | None])
    hint = list[Order | None]
    codec.encode([ORDER], hint)
    reference = weakref.ref(hint)
    del hint
    assert reference() is None


def test_equal_unions_keep_their_own_order() -> None:
    codec = JsonCodec()
    assert codec.decode(b"[[1]]", JSON, list[set[int] | tuple[int]]) == [{1}]
    assert codec.decode(b"[[1]]", JSON, list[tuple[int] | set[int]]) == [(1,)]


def test_types_created_at_run_time_are_eventually_released() -> None:
    codec, cls = JsonCodec(), make_dataclass("Temporary", [("number", int)])
    codec.encode(cls(1), cls)
    codec.encode({"value": cls(1)}, Hints(value=cls))
    reference = weakref.ref(cls)
    del cls
    for _ in range(CACHED_HINTS_MAX):
        codec.encode((1,), tuple[int])
        codec.encode({"value": 1}, Hints(value=int))
    gc.collect()
    assert reference() is None
