"""The decoders accept exactly tq's subset of CBOR, and raise ValueError for everything else."""

import math
import os
import struct
import sys
import threading
import tracemalloc
from typing import Any

import cbor2
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from tq.limits import CBOR_DEPTH_MAX
from tq.model import cbor

EXAMPLES_MAX = 20_000 if os.environ.get("TQ_LONG") else 300

GOOD: list[Any] = [
    None,
    True,
    False,
    0,
    23,
    24,
    -1,
    cbor.INT_MIN,
    cbor.INT_MAX,
    1.5,
    -0.0,
    1e308,
    "",
    "é✓𝄞",
    b"",
    bytes(255),
    [],
    [[]],
    {},
    {"a": [1, {"b": b"c"}], "d": None},
    bytes(1021),
    bytes(1022),
    bytes(1023),
    bytes(1024),
    bytes(5000),
    ["x" * 3000, 7],
]


@pytest.mark.parametrize("value", GOOD, ids=lambda value: repr(value)[:40])
def test_loads_reads_what_dumps_writes(value: Any) -> None:
    for read in (cbor.loads, cbor.loads_shaped):
        decoded = read(cbor.dumps(value))
        assert decoded == value
        assert type(decoded) is type(value)


@pytest.mark.parametrize("value", GOOD, ids=lambda value: repr(value)[:40])
@pytest.mark.parametrize("tail", [b"\x00", b"\xf6", b"\xff", b"\x40", bytes(2000), b"\x59\x04\x00" + bytes(1024)])
def test_trailing_data_is_rejected(value: Any, tail: bytes) -> None:
    for read in (cbor.loads, cbor.loads_shaped):
        with pytest.raises(ValueError):
            read(cbor.dumps(value) + tail)


@pytest.mark.parametrize("value", GOOD, ids=lambda value: repr(value)[:40])
def test_truncated_data_is_rejected(value: Any) -> None:
    raw = cbor.dumps(value)
    for end in range(max(0, len(raw) - 30), len(raw)):
        with pytest.raises(ValueError):
            cbor.loads(raw[:end])


@pytest.mark.parametrize("value", GOOD, ids=lambda value: repr(value)[:40])
def test_decoder_for_cbor2_5_accepts_exactly_one_plain_value(value: Any) -> None:
    raw = cbor.dumps(value)
    assert cbor.loads_with_header_check(raw, CBOR_DEPTH_MAX) == value
    tagged, indefinite, deep = b"\xd9\xd9\xf7" + raw, b"\x9f" + raw + b"\xff", b"\x81" * (CBOR_DEPTH_MAX + 1) + raw
    for invalid in (raw[:-1], raw + b"\0", tagged, indefinite, deep):
        with pytest.raises(ValueError):
            cbor.loads_with_header_check(invalid, CBOR_DEPTH_MAX)


def test_threads_do_not_share_decoders() -> None:
    """Each thread needs its own decoder, and so does a finalizer that runs during decoding."""
    raws = [cbor.dumps([number, bytes(number), {"n": [number] * 9}]) for number in range(200)]
    wrong: list[object] = []

    def read(first: int) -> None:
        for at in range(first, first + 3_000):
            number = at % len(raws)
            if cbor.loads(raws[number]) != [number, bytes(number), {"n": [number] * 9}]:
                wrong.append(number)
            with pytest.raises(ValueError):
                cbor.loads(raws[number][:-1])

    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        threads = [threading.Thread(target=read, args=(first,)) for first in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    finally:
        sys.setswitchinterval(before)
    assert wrong == []


def test_pooled_decoder_does_not_retain_large_input() -> None:
    tracemalloc.start()
    try:
        cbor.loads(cbor.dumps(bytes(50_000_000)))
        assert tracemalloc.get_traced_memory()[0] < 1_000_000
    finally:
        tracemalloc.stop()


def _tag(number: int) -> bytes:
    return cbor2.dumps(cbor2.CBORTag(number, 0))[:-1]


@pytest.mark.parametrize("padding", [0, 2000], ids=["small", "large"])
def test_every_tag_is_rejected(padding: int) -> None:
    end = cbor.dumps(bytes(padding))
    numbers = [*range(300 if padding else 66_000), 43_000, 55_799, 1 << 31, 1 << 32, (1 << 64) - 1]
    for number in numbers:
        for content in (b"\x00", b"\x41a", b"\x61a", b"\x82\x00\x01", b"\x80"):
            with pytest.raises(ValueError, match="tags"):
                cbor.loads(b"\x82" + _tag(number) + content + end)
            if number > 300:
                break


INVALID = {
    "empty": b"",
    "indefinite bytes": b"\x5f\x41a\xff",
    "indefinite text": b"\x7f\x61a\xff",
    "indefinite array": b"\x9f\x00\xff",
    "indefinite map": b"\xbf\x61a\x00\xff",
    "break alone": b"\xff",
    "duplicate keys": b"\xa2\x61a\x00\x61a\x01",
    "duplicate keys, longer head": b"\xa2\x61a\x00\x78\x01a\x01",
    "integer key": b"\xa1\x01\x02",
    "null key": b"\xa1\xf6\x02",
    "bytes key": b"\xa1\x41a\x02",
    "float key": b"\xa1\xf9\x3c\x00\x02",
    "array key": b"\xa1\x81\x00\x02",
    "NaN 16": b"\xf9\x7e\x00",
    "NaN 32": b"\xfa\x7f\xc0\x00\x00",
    "NaN 64": b"\xfb" + struct.pack(">d", math.nan),
    "infinity 16": b"\xf9\x7c\x00",
    "-infinity 64": b"\xfb" + struct.pack(">d", -math.inf),
    "undefined": b"\xf7",
    "simple 0": b"\xe0",
    "simple 255": b"\xf8\xff",
    "simple below 32 in two bytes": b"\xf8\x14",
    "reserved 28": b"\x1c",
    "below -2**63": b"\x3b\x80" + bytes(7),
    "-2**64": b"\x3b" + b"\xff" * 8,
    "bad UTF-8": b"\x61\xff",
    "surrogate in UTF-8": b"\x63\xed\xa0\x80",
    "overlong UTF-8": b"\x62\xc0\x80",
    "array that lies": b"\x9b" + b"\xff" * 8,
    "map that lies": b"\xbb" + b"\xff" * 8,
    "bytes that lie": b"\x5b\x7f" + b"\xff" * 7,
    "text that lies": b"\x7a\xff\xff\xff\xff",
}
ACCEPTED_BY_LOADS_SHAPED = {
    "NaN 16",
    "NaN 32",
    "NaN 64",
    "infinity 16",
    "-infinity 64",
    "undefined",
    "simple 0",
    "simple 255",
    "below -2**63",
    "-2**64",
    "bytes key",
}


@pytest.mark.parametrize("name", INVALID)
@pytest.mark.parametrize("where", ["alone", "deep", "in a map", "large"])
def test_invalid_cbor_is_rejected(name: str, where: str) -> None:
    raw = INVALID[name]
    raw = {
        "alone": raw,
        "deep": b"\x82\x00\x81" + raw,
        "in a map": b"\xa1\x61k" + raw,
        "large": b"\x82" + cbor.dumps(bytes(2000)) + raw,
    }[where]
    with pytest.raises(ValueError):
        cbor.loads(raw)
    if name in ACCEPTED_BY_LOADS_SHAPED:
        cbor.loads_shaped(raw)  # The module docstring lists these exceptions.
    else:
        with pytest.raises(ValueError):
            cbor.loads_shaped(raw)


@pytest.mark.parametrize("padding", [b"", cbor.dumps(bytes(2000))], ids=["small", "large"])
@pytest.mark.parametrize("nest", [b"\x81", b"\xa1\x61k"], ids=["array", "map"])
def test_depth_is_limited(padding: bytes, nest: bytes) -> None:
    outer = b"\x82" + padding if padding else b"\x81"
    for read in (cbor.loads, cbor.loads_shaped):
        read(outer + nest * (CBOR_DEPTH_MAX - 1) + b"\x00")
        for depth in (CBOR_DEPTH_MAX, 1_000, 1_000_000):
            with pytest.raises(ValueError):
                read(outer + nest * depth + b"\x00")


@settings(max_examples=EXAMPLES_MAX, deadline=None)
@given(st.binary(max_size=200))
@example(b"\xd8\x1c" * 3000)
@example(b"\xc4\x82\x1b" + b"\xff" * 8 + b"\x01")
def test_random_bytes_decode_or_raise_value_error(raw: bytes) -> None:
    try:
        value = cbor.loads(raw)
    except ValueError:
        return
    assert cbor.loads(cbor.dumps(value)) == value


VALUES = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(cbor.INT_MIN, cbor.INT_MAX)
    | st.text()
    | st.binary(max_size=2000)
    | st.floats(allow_nan=False, allow_infinity=False),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(), inner, max_size=4),
    max_leaves=12,
)


@settings(max_examples=EXAMPLES_MAX, deadline=None)
@given(VALUES, st.binary(min_size=1, max_size=2000))
def test_random_values_round_trip_without_trailing_data(value: Any, tail: bytes) -> None:
    raw = cbor.dumps([value])
    assert cbor.loads(raw) == [value]
    for read in (cbor.loads, cbor.loads_shaped):
        with pytest.raises(ValueError):
            read(raw + tail)


def test_fast_encoders_match_the_library() -> None:
    for size in [*range(300), 65_535, 65_536]:
        data = b"x" * size
        assert cbor.dumps_bytes(data) == cbor.dumps(data)
    for bits in range(64):
        for number in ((1 << bits) - 1, 1 << bits, (1 << bits) + 1):
            assert cbor.dumps_uint(number) == cbor.dumps(number)
    for count in [*range(300), 65_535]:
        assert cbor.array_header(count) + b"\xf6" * count == cbor.dumps([None] * count)


@pytest.mark.parametrize(
    "value",
    [
        *GOOD,
        [1.5, -7, 1 << 40, "x" * 300, b"y" * 70_000, {"a": [{"b": []}] * 30}],
        [[[]]] * 300,
        {str(n): n for n in range(300)},
    ],
    ids=lambda value: repr(value)[:40],
)
def test_check_value_count_counts_nested_values(value: Any) -> None:
    count = values_in(value)
    raw = cbor.dumps(value)
    cbor.check_value_count([raw, raw], 2 * count)
    with pytest.raises(ValueError, match="more than"):
        cbor.check_value_count([raw, raw], 2 * count - 1)


def values_in(value: Any) -> int:
    if isinstance(value, dict):
        return 1 + sum(map(values_in, value.keys())) + sum(map(values_in, value.values()))
    return 1 + sum(map(values_in, value)) if isinstance(value, list) else 1
