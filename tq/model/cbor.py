"""CBOR as tq speaks it: definite lengths, no tags, no NaN, no duplicate keys, nothing behind the end.

Two readers; both raise ``ValueError`` and nothing else, whatever the bytes are.

- ``loads`` accepts None, booleans, integers of 64 bits (-2**63 .. 2**64 - 1), finite floats, text, bytes,
  arrays and maps with text keys, to a bounded depth. What comes out needs no further look at its kinds.
- ``loads_shaped`` is for a caller that compares the exact type of each item that it uses, as ``spec.parse``
  and ``messages.decode`` do. It saves the walk over the values, so four things get by: floats that are not
  finite, ``undefined`` and simple values, byte strings as keys, integers down to -2**64. ``require_plain``
  is that walk, for the one item of a message that has no fixed shape.

``dumps`` is the plain encoder of the library; what it writes from those types, ``loads`` reads back. What is written a
hundred times a call of ours and has one shape is put together by hand, to the same bytes.

The library stops behind the first value; its file tells where that is. To make a decoder costs as much as to read a
small message, so each is used again. It belongs to one call at a time: others may read in other threads, or in a
``__del__`` in the middle of this one. One that has refused something is given up.

Keys are text because other kinds (arrays, integers, floats) have hashes that a stranger can make collide;
a frame of such keys would hold the broker for minutes.

Rejected: the library's defaults, which skip trailing bytes, take duplicate keys and build regular
expressions, big integers and shared references from tags; comparing with the value encoded again (refuses
heads that are longer than they must be, which is plain CBOR).
"""

from __future__ import annotations

import io
import math
import struct
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

import cbor2

from tq.limits import CBOR_DEPTH_MAX, ENTRY_DEPTH_MAX

dumps = cbor2.dumps


def dumps_bytes(data: bytes) -> bytes:
    """``dumps`` of a byte string. A short one takes a tenth of the time: the encoder costs a microsecond a call."""
    size = len(data)
    return _BYTES_HEADERS[size] + data if size < 256 else dumps(data)


def dumps_uint(number: int) -> bytes:
    """``dumps`` of a whole number below 2**64. A large one takes a fifth of the time."""
    if number > 0xFFFF_FFFF:
        return _pack_u64(0x1B, number)
    return _pack_u32(0x1A, number) if number > 0xFFFF else dumps(number)


def array_header(count: int) -> bytes:
    """What stands before ``count`` items, below 2**16 of them."""
    if count < 24:
        return bytes((0x80 | count,))
    return bytes((0x98, count)) if count < 256 else b"\x99" + count.to_bytes(2, "big")


_pack_u32 = struct.Struct(">BI").pack
_pack_u64 = struct.Struct(">BQ").pack
_BYTES_HEADERS = [dumps(bytes(size))[: 1 if size < 24 else 2] for size in range(256)]


def loads(data: bytes) -> Any:
    """Decode exactly one value that fills ``data``. Raises ValueError, whatever the bytes are."""
    value = loads_shaped(data)
    require_plain(value)
    return value


def loads_shaped(data: bytes) -> Any:
    """As ``loads``, for a caller that checks the exact type of every item it takes from the value."""
    return _read(_readers, CBOR_DEPTH_MAX, data)


def loads_joined(datas: Sequence[bytes]) -> list[Any]:
    """What ``loads_shaped`` makes of each, in a third of the time, if each is one value. That is for the caller to see:
    here they are read as one array, and one that is too long takes from its neighbour."""
    values: list[Any] = _read(_readers, CBOR_DEPTH_MAX, array_header(len(datas)) + b"".join(datas))
    return values


def loads_entry(data: bytes) -> Any:
    """As ``loads_shaped``, for an entry of the log: whatever a message could hold must be read back from there."""
    return _read(_entry_readers, ENTRY_DEPTH_MAX, data)


def check_value_count(datas: Sequence[bytes], most: int) -> None:
    """Raises ValueError: they hold more than ``most`` values. The library takes up to half a microsecond for each and
    cannot be interrupted: 16 MiB of empty lists hold a broker for seconds. Here only their heads are looked at."""
    count = 0
    for data in datas:
        at, end = 0, len(data)
        while at < end:
            count += 1
            if count > most:
                raise ValueError(f"it contains more than {most:,} CBOR values")
            head = data[at]
            at += 1
            size = head & 31
            if size >= 24:
                width = 1 << (size - 24)
                size = int.from_bytes(data[at : at + width])
                at += width
            if 0x40 <= head < 0x80:  # bytes or a text
                at += size


Reader = tuple[io.BytesIO, Callable[[], Any]]
_readers: list[Reader] = []
_entry_readers: list[Reader] = []


def _read(readers: list[Reader], depth_max: int, data: bytes) -> Any:
    try:
        reader = readers.pop()
    except IndexError:
        file = io.BytesIO()
        reader = file, cbor2.CBORDecoder(file, max_depth=depth_max, **_STRICT).decode
    file, decode = reader
    file.__init__(data)  # type: ignore[misc]  # a new file would cost the decoder as much as a new decoder
    try:
        value = decode()
    except cbor2.CBORError as error:
        raise ValueError(f"not valid CBOR: {error.__cause__ or error}") from error
    if file.tell() != len(data):
        raise ValueError("there is more data after the CBOR value")
    if len(data) > _RETAINED_BYTES_MAX:
        file.__init__(b"")  # type: ignore[misc]
    readers.append(reader)
    return value


def require_plain(value: object) -> None:
    """Raise ValueError if ``value`` holds what ``loads_shaped`` lets by."""
    if type(value) in _ALWAYS_PLAIN:
        return
    rest = [value]
    while rest:
        item = rest.pop()
        kind = type(item)
        if kind in _ALWAYS_PLAIN:
            continue
        if kind is list:
            rest.extend(item)  # type: ignore[arg-type]
        elif kind is dict:
            for key in item:  # type: ignore[attr-defined]
                if type(key) is not str:
                    raise ValueError("a map has a key that is not a string")
            rest.extend(item.values())  # type: ignore[attr-defined]
        elif kind is int:
            if not INT_MIN <= item <= INT_MAX:  # type: ignore[operator]
                raise ValueError("an integer does not fit in 64 bits")
        elif kind is float:
            if not math.isfinite(item):  # type: ignore[arg-type]
                raise ValueError("a float is not finite")
        else:
            raise ValueError(f"unsupported CBOR value {item!r}")


INT_MIN = -(1 << 63)
INT_MAX = (1 << 64) - 1

_ALWAYS_PLAIN = frozenset({str, bytes, bool, type(None)})

_RETAINED_BYTES_MAX = 4096  # that a reader may hold until it is used again


def _reject_tag(*_args: Any) -> NoReturn:
    raise ValueError("CBOR tags are not allowed")


# The library's own tags can be overridden, not switched off; a test tries every number.
_TAGS_BUILT_IN = (0, 1, 2, 3, 4, 5, 25, 28, 29, 30, 35, 36, 37, 43000, 52, 54, 100, 256, 258, 260, 261, 1004, 55799)
_STRICT: dict[str, Any] = {
    "tag_hook": _reject_tag,
    "semantic_decoders": dict.fromkeys(_TAGS_BUILT_IN, _reject_tag),
    "allow_indefinite": False,
    "allow_duplicate_keys": False,
    "strict_hashable_types": True,
}
