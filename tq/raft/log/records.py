"""The byte format of a journal segment: a header followed by records. All numbers are little-endian.

Recovery must decide whether an invalid record was ever acknowledged. Bytes after the last sync were not acknowledged,
and a power loss can leave them intact, torn or with holes, so a valid record can follow an invalid one. Each record
therefore stores the journal's durable index at the time of writing. An invalid record is corrupt if a later valid
record shows that it was synced. ``inspection.py`` has the complete rules.

The record ``mark`` and the checksum seed are derived from the segment's random salt. Bytes in a user's task therefore
cannot be mistaken for a record while recovery searches for valid records after an invalid one.

Each record also stores the commit index. That is at most the durable index, which is below the record's own index, and
it is lost together with the record. It therefore cannot be ahead of the log, whatever the disk does.

Rejected alternatives:

- Treating any invalid record with data after it as corruption. That would reject the log after an ordinary power loss.
- Treating every invalid record as a torn tail. That would truncate acknowledged entries.
- A separate file for the commit index. It needs another sync and can be ahead of the log.

The layout, with offsets and lengths in bytes, is:

    segment header, 40 bytes            record, 44 bytes and the payload
     0  8  magic "tqjrnl" 0 1            0  4  mark: the first half of the salt
     8  8  base index                    4  4  seeded CRC-32C of the rest
    16  8  base term                     8  4  payload length, at least 1
    24  8  salt                         12  8  index
    32  4  CRC-32C of bytes 0..31       20  8  term
    36  4  zero                         28  8  durable index
                                        36  8  commit index
                                        44     payload

The base entry precedes the segment's first record. It is in the previous segment or has been compacted.
"""

import struct
from array import array
from collections.abc import Iterable
from functools import cached_property

import attrs
from crc32c import crc32c

from tq import limits
from tq.system import File

MAGIC = b"tqjrnl\x00\x01"
_HEADER = struct.Struct("<8sQQ8sII")
_HEADER_CHECKED_BYTES = 32
_RECORD = struct.Struct("<4sIIQQQQ")
_BODY = struct.Struct("<IQQQQ")
CHECKSUM_FIELD = slice(4, 8)  # The checksum covers the rest of the record.
LENGTH_FIELD = slice(8, 12)
INDEX_FIELD = slice(12, 20)
HEADER_BYTES = _HEADER.size
RECORD_HEADER_BYTES = _RECORD.size
SALT_BYTES = 8
MARK_BYTES = 4
MEMBERSHIP_PREFIX = b"\x01\xff"  # starts a membership entry; see voter_lists.py
PAYLOAD_BYTES_MAX = limits.ENTRY_BYTES_MAX + 1  # including PySyncObj's type byte
WINDOW_BYTES = 1 * limits.MIB

assert HEADER_BYTES == 40
assert RECORD_HEADER_BYTES == 44

RawEntry = tuple[bytes, int, int]
"""An entry as PySyncObj represents it: (payload, index, term)."""


class BadHeader(ValueError):
    """A file does not start with a valid segment header."""


@attrs.frozen
class SegmentHeader:
    base_index: int
    base_term: int
    salt: bytes

    @cached_property
    def mark(self) -> bytes:
        """The bytes that start every record of this segment."""
        return self.salt[:MARK_BYTES]

    @cached_property
    def seed(self) -> int:
        """The initial checksum value for the records of this segment."""
        return crc32c(self.salt)

    def encode(self) -> bytes:
        """Return the header's bytes: the magic number and the fields, their checksum, and four zero bytes."""
        checked = struct.pack("<8sQQ8s", MAGIC, self.base_index, self.base_term, self.salt)
        return checked + struct.pack("<II", crc32c(checked), 0)

    @classmethod
    def decode(cls, data: bytes) -> SegmentHeader:
        """Parse a header. Raises BadHeader."""
        if len(data) < HEADER_BYTES:
            raise BadHeader(f"the file has {len(data)} bytes, fewer than the {HEADER_BYTES} of a segment header")
        magic, base_index, base_term, salt, checksum, padding = _HEADER.unpack_from(data)
        if magic != MAGIC:
            raise BadHeader("the file is not a journal segment in a supported format")
        if checksum != crc32c(data[:_HEADER_CHECKED_BYTES]) or padding != 0:
            raise BadHeader("the segment header has a checksum mismatch")
        return cls(base_index, base_term, salt)


def encode_records(
    header: SegmentHeader, entries: Iterable[RawEntry], durable_index: int, commit_index: int
) -> list[bytes]:
    """Return the byte strings to write for ``entries``: a record header and a payload for each.

    A record header starts with the segment's marker bytes and a checksum. It also stores how far the log was synced and
    committed at the time of writing. Recovery uses the synced index to distinguish corruption from an interrupted
    write.
    """
    seed, mark = header.seed, header.mark
    parts: list[bytes] = []
    for payload, index, term in entries:
        body = _BODY.pack(len(payload), index, term, durable_index, commit_index)
        parts.append(mark + crc32c(payload, crc32c(body, seed)).to_bytes(4, "little") + body)
        parts.append(payload)
    return parts


@attrs.frozen
class Record:
    """The header fields of a valid record."""

    length: int
    index: int
    term: int
    durable_index: int
    commit_index: int


def decode_record(header: SegmentHeader, data: memoryview) -> Record | None:
    """Return the record at the start of ``data``, or None if it is incomplete or invalid."""
    if len(data) < RECORD_HEADER_BYTES:
        return None
    mark, checksum, length, index, term, durable_index, commit_index = _RECORD.unpack_from(data)
    if mark != header.mark or not 1 <= length <= PAYLOAD_BYTES_MAX or len(data) < RECORD_HEADER_BYTES + length:
        return None
    if checksum != crc32c(data[CHECKSUM_FIELD.stop : RECORD_HEADER_BYTES + length], header.seed):
        return None
    return Record(length, index, term, durable_index, commit_index)


@attrs.define
class SegmentScan:
    """The result of reading a segment up to its first invalid record.

    Attributes:
        offsets: the start of each valid record. The first record has index ``header.base_index + 1``.
        terms: (first index, term) for each change of term.
        end: the offset after the last valid record.
        size: the file size. If it exceeds ``end``, the record at ``end`` is invalid.
        commit_index: the highest commit index in any record, or 0. The base index does not count, because the base
            entry may have been synced without being committed.
        durable_index: the highest durable index in any record, or else the base index.
        membership_indexes: the indexes of the membership entries.
    """

    header: SegmentHeader
    offsets: array[int]
    terms: list[tuple[int, int]]
    end: int
    size: int
    commit_index: int
    durable_index: int
    membership_indexes: list[int] = attrs.field(factory=list)

    @property
    def last_index(self) -> int:
        """The index of the last valid entry."""
        return self.header.base_index + len(self.offsets)

    @property
    def last_term(self) -> int:
        """The term of the segment's last entry or, if it is empty, of the entry before the segment (the base entry)."""
        return self.terms[-1][1] if self.terms else self.header.base_term


def scan_segment(file: File) -> SegmentScan:
    """Read a segment up to its first record that is invalid or out of sequence. Raises BadHeader or OSError.

    The file is read in large blocks, called windows. If a record fails to decode only because it extends past the
    current window, a new window is read from the start of the record.
    """
    size = file.size()
    header = SegmentHeader.decode(file.read(0, HEADER_BYTES))
    scan = SegmentScan(header, array("I"), [], HEADER_BYTES, size, 0, header.base_index)
    index, term = header.base_index, header.base_term
    window = memoryview(b"")
    window_start = 0
    while scan.end < size:
        offset = scan.end - window_start
        record = decode_record(header, window[offset:])
        if record is None:
            needed_bytes = RECORD_HEADER_BYTES
            if len(window) - offset >= RECORD_HEADER_BYTES:
                needed_bytes += int.from_bytes(window[offset:][LENGTH_FIELD], "little")
            # Reading more cannot help if the window already holds all available bytes of the record, or if its length
            # is impossible.
            if (
                len(window) - offset >= min(needed_bytes, size - scan.end)
                or needed_bytes > RECORD_HEADER_BYTES + PAYLOAD_BYTES_MAX
            ):
                return scan
            window_start = scan.end
            window = memoryview(file.read(window_start, max(WINDOW_BYTES, needed_bytes)))
            if len(window) < min(needed_bytes, size - scan.end):  # A running broker has shortened the file.
                size = scan.size = scan.end + len(window)
            continue
        # A record stores how far the log was committed and synced when it was written. Both must precede the record.
        if record.index != index + 1 or record.term < term or not record.commit_index <= record.durable_index <= index:
            return scan
        index += 1
        if record.term != term:
            term = record.term
            scan.terms.append((index, term))
        if (
            # The first two bytes of the payload show whether the entry changes the cluster's membership.
            record.length > 1
            and window[offset + RECORD_HEADER_BYTES : offset + RECORD_HEADER_BYTES + 2] == MEMBERSHIP_PREFIX
        ):
            scan.membership_indexes.append(index)
        scan.offsets.append(scan.end)
        scan.commit_index = max(scan.commit_index, record.commit_index)
        scan.durable_index = max(scan.durable_index, record.durable_index)
        scan.end += RECORD_HEADER_BYTES + record.length
    return scan


def read_scanned_payload(file: File, scan: SegmentScan, index: int) -> bytes:
    """Return the payload of entry ``index``, whose record ``scan`` has found to be valid. Raises OSError."""
    position = index - scan.header.base_index - 1
    start = scan.offsets[position] + RECORD_HEADER_BYTES
    end = scan.end if index == scan.last_index else scan.offsets[position + 1]
    return file.read(start, end - start)


def find_records(header: SegmentHeader, data: bytes) -> list[Record]:
    """Return the valid records anywhere in ``data``, which is a part of a segment that also has invalid bytes."""
    view = memoryview(data)
    records = []
    offset = data.find(header.mark)
    while offset >= 0:
        record = decode_record(header, view[offset:])
        if record is not None:
            records.append(record)
        offset = data.find(header.mark, offset + 1)
    return records
