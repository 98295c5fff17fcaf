"""tq's strict subset of CBOR: definite lengths, no tags, no NaN, no duplicate keys and no trailing data.

There are two decoders. Both raise only ``ValueError``, whatever the input.

- ``loads`` accepts None, booleans, 64-bit integers (-2**63 to 2**64 - 1), finite floats, strings, bytes, arrays, and
  maps with string keys, up to a limited depth. Its result contains no other types.
- ``loads_shaped`` is for callers that check the exact type of each item that they use, such as ``task_spec.parse`` and
  the protocol codec. It skips the walk over the values, so four things get through: non-finite floats, ``undefined``
  and simple values, byte strings as keys, and integers down to -2**64. ``require_plain`` performs that walk, for a
  field that has no fixed shape.

``dumps`` is the library's encoder, and ``loads`` reads back what it writes for the accepted types. Values of a fixed
shape that are written many times per request are assembled by hand, into the same bytes.

The library stops after the first value, so the position of its file reveals trailing data. Creating a decoder costs as
much as decoding a small message, so decoders are pooled. Each is used by one call at a time, because other threads, or
a ``__del__`` method during this call, may decode too. A decoder that has rejected its input is discarded.

Map keys must be strings, because an attacker can make the hashes of arrays, integers and floats collide. A frame full
of such keys would block the broker for minutes.

Rejected alternatives: the library's defaults, which ignore trailing bytes, accept duplicate keys, and build regular
expressions, big integers and shared references from tags; and comparing the input with the re-encoded value, which
rejects valid CBOR whose headers are longer than necessary.
"""

import io
import math
import struct
from collections.abc import Callable, Sequence
from hashlib import sha256
from typing import Any, NoReturn

import cbor2

from tq.limits import CBOR_DEPTH_MAX, ENTRY_DEPTH_MAX

dumps = cbor2.dumps


def dumps_bytes(data: bytes) -> bytes:
    """Encode a byte string. For short ones this is ten times faster than ``dumps``, which takes a microsecond."""
    size = len(data)
    return _BYTES_HEADERS[size] + data if size < 256 else dumps(data)


def dumps_uint(number: int) -> bytes:
    """Encode an unsigned integer below 2**64. For large integers, this is five times faster than ``dumps``.

    The CBOR header 0x1B introduces an 8-byte integer, and 0x1A a 4-byte integer.
    """
    if number > 0xFFFF_FFFF:
        return _pack_u64(0x1B, number)
    if number > 0xFFFF:
        return _pack_u32(0x1A, number)
    return _SMALL_UINTS[number] if 0 <= number < 256 else dumps(number)


def array_header(count: int) -> bytes:
    """Return the header of an array of ``count`` items, where ``count`` is below 2**16.

    CBOR stores a count below 24 in the first byte, 0x80 plus the count. The first byte 0x98 introduces a one-byte
    count, and 0x99 a two-byte count.
    """
    if count < 24:
        return bytes((0x80 | count,))
    return bytes((0x98, count)) if count < 256 else b"\x99" + count.to_bytes(2, "big")


_pack_u32 = struct.Struct(">BI").pack
_pack_u64 = struct.Struct(">BQ").pack
_SMALL_UINTS = [dumps(number) for number in range(256)]
_BYTES_HEADERS = [dumps(bytes(size))[: 1 if size < 24 else 2] for size in range(256)]


def loads(data: bytes) -> Any:
    """Decode exactly one CBOR value that fills ``data``, and check that it contains only the types that tq supports."""
    value = loads_shaped(data)
    require_plain(value)
    return value


def loads_shaped(data: bytes) -> Any:
    """Decode like ``loads``, but leave it to the caller to check the exact type of every item that it uses."""
    return _read(_readers, CBOR_DEPTH_MAX, data)


def loads_entry(data: bytes) -> Any:
    """Decode the CBOR value of a Raft log entry. The caller must check the exact type of every item that it uses.

    Entries have their own pool of decoders with a higher depth limit, so that any message's content fits inside an
    entry.
    """
    return _read(_entry_readers, ENTRY_DEPTH_MAX, data)


def check_value_count(encoded: Sequence[bytes], maximum: int) -> None:
    """Raise ValueError if the encoded items contain more than ``maximum`` values in total.

    The library needs up to half a microsecond per value and cannot be interrupted, so 16 MiB of empty lists would block
    a broker for seconds. This check reads only the headers.
    """
    count = 0
    for data in encoded:
        offset, end = 0, len(data)
        while offset < end:
            count += 1
            if count > maximum:
                raise ValueError(f"it contains more than {maximum:,} CBOR values")
            header = data[offset]
            offset += 1
            size = header & 31
            # The low five bits of a header hold a size below 24 directly. Higher values mean that 1, 2, 4 or 8 size
            # bytes follow.
            if size >= 24:
                width = 1 << (size - 24)
                size = int.from_bytes(data[offset : offset + width])
                offset += width
            if 0x40 <= header < 0x80:  # A byte string or a text string.
                offset += size


Reader = tuple[io.BytesIO, Callable[[], Any]]
_readers: list[Reader] = []
_entry_readers: list[Reader] = []


def _read(readers: list[Reader], depth_max: int, data: bytes) -> Any:
    """Decode exactly one CBOR value with a decoder from the pool ``readers``. Raise ValueError for invalid input.

    Creating a decoder costs as much as decoding a small message. A decoder that fails is not returned to the pool.
    """
    try:
        reader = readers.pop()
    except IndexError:
        if not HAS_STRICT_DECODER:
            return loads_with_header_check(data, depth_max)
        file = io.BytesIO()
        reader = file, cbor2.CBORDecoder(file, max_depth=depth_max, **_STRICT).decode
    file, decode = reader
    file.__init__(data)  # type: ignore[misc]  # Replacing the decoder's file would cost as much as a new decoder.
    try:
        value = decode()
    except cbor2.CBORError as error:
        raise ValueError(f"not valid CBOR: {error.__cause__ or error}") from error
    if file.tell() != len(data):
        raise ValueError("there is more data after the CBOR value")
    if len(data) > _RETAINED_BYTES_MAX:  # Do not let a pooled decoder keep a large input in memory.
        file.__init__(b"")  # type: ignore[misc]
    readers.append(reader)
    return value


def loads_with_header_check(data: bytes, depth_max: int) -> Any:
    """Decode one value with cbor2 5, which ``tq-client`` allows. Raise ValueError for invalid input.

    That version cannot reject tags or indefinite lengths, so the headers are checked first. Map keys are not checked
    for duplicates or collisions, so a broker, whose peers are untrusted, requires cbor2 6.
    """
    offset, missing = 0, [1]  # The number of items that each open container still needs.
    while missing and offset < len(data):
        kind, size = divmod(data[offset], 32)
        offset += 1
        if kind == 6 or size > 27 or len(missing) > depth_max + 1:
            raise ValueError("not valid CBOR: it has a tag, an indefinite length or too many levels")
        if size >= 24:
            width = 1 << (size - 24)
            size = int.from_bytes(data[offset : offset + width])
            offset += width
        missing[-1] -= 1
        if kind in (2, 3):  # A byte string or a text string.
            offset += size
        elif kind in (4, 5):  # An array or a map.
            missing.append(size if kind == 4 else 2 * size)
        while missing and not missing[-1]:
            missing.pop()
    if missing or offset != len(data):
        raise ValueError("not valid CBOR: the data is not exactly one value")
    try:
        return cbor2.loads(data)
    except (cbor2.CBORError, TypeError) as error:
        raise ValueError(f"not valid CBOR: {error}") from error


def require_plain(value: object) -> None:
    """Raise ValueError unless a decoded value consists only of the types that tq supports."""
    if type(value) in _ALWAYS_PLAIN:
        return
    pending = [value]
    for item in pending:  # The list grows during the loop.
        kind = type(item)
        if kind in _ALWAYS_PLAIN:
            continue
        if kind is list:
            pending.extend(item)  # type: ignore[arg-type]
        elif kind is dict:
            if not {str}.issuperset(map(type, item)):  # type: ignore[call-overload]
                raise ValueError("a map has a key that is not a string")
            pending.extend(item.values())  # type: ignore[attr-defined]
        elif kind is int:
            if not INT_MIN <= item <= INT_MAX:  # type: ignore[operator]
                raise ValueError("an integer does not fit in 64 bits")
        elif kind is float:
            if not math.isfinite(item):  # type: ignore[arg-type]
                raise ValueError("a float is not finite")
        else:
            raise ValueError(f"unsupported CBOR value {item!r}")


def cache_latest[T](check: Callable[[Any], T]) -> Callable[[Any], T]:
    """Cache the latest result of a pure check of decoded values, for a large value that a whole fleet sends."""
    latest: tuple[bytes, T] | None = None

    def cached_check(value: Any) -> T:
        nonlocal latest
        digest = sha256(ascii(value).encode()).digest()  # Equality would not distinguish True from 1.
        if (entry := latest) is None or entry[0] != digest:
            entry = latest = digest, check(value)
        return entry[1]

    return cached_check


INT_MIN = -(1 << 63)
INT_MAX = (1 << 64) - 1

_ALWAYS_PLAIN = frozenset({str, bytes, bool, type(None)})

_RETAINED_BYTES_MAX = 4096  # The largest input that a pooled decoder keeps in memory while it is idle.


def _reject_tag(*_args: Any) -> NoReturn:
    raise ValueError("CBOR tags are not allowed")


# The library's built-in tags can be overridden but not disabled. A test tries every tag number.
_TAGS_BUILT_IN = (0, 1, 2, 3, 4, 5, 25, 28, 29, 30, 35, 36, 37, 43000, 52, 54, 100, 256, 258, 260, 261, 1004, 55799)
_STRICT: dict[str, Any] = {
    "tag_hook": _reject_tag,
    "semantic_decoders": dict.fromkeys(_TAGS_BUILT_IN, _reject_tag),
    "allow_indefinite": False,
    "allow_duplicate_keys": False,
    "strict_hashable_types": True,
}
try:
    cbor2.CBORDecoder(io.BytesIO(), **_STRICT)
    HAS_STRICT_DECODER = True
except TypeError:
    HAS_STRICT_DECODER = False
