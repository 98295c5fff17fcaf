"""Decides whether an interrupted write can explain an invalid record.

A disk writes each sector completely or not at all, and the journal writes records only over zeros or beyond the end of
the file. An interrupted write therefore leaves one of two signs:

- The file ends before the record does.
- The record has a *blank*: its bytes are zero from its start or a sector boundary to the end of that sector.

An invalid record without either sign is corrupt. Corruption can also imitate a sign, because a corrupt length can point
beyond the record, and a payload can contain zeros. The checksum exposes these cases. It is linear, so the difference
between the stored and the computed checksum (the *syndrome*) shows which change would make the record valid.

The search for a flipped bit can err, and it errs toward corruption. A torn record of n bytes that has its full length
matches some flipped bit with a probability of 8n / 2^32, and the node then needs an operator although it lost nothing.
The search is limited to single bits for that reason.
"""

from typing import Final

from crc32c import crc32c

from tq.raft.log.records import (
    CHECKSUM_FIELD,
    INDEX_FIELD,
    LENGTH_FIELD,
    MARK_BYTES,
    PAYLOAD_BYTES_MAX,
    RECORD_HEADER_BYTES,
    SegmentHeader,
)

SECTOR_BYTES: Final = 512  # Larger sectors are multiples of this size, so the same rule covers them.
_CHECKSUM_BYTES: Final = 4
_CHECKSUM_MASK: Final = 0xFFFF_FFFF
_TRAILING_ZEROS_MAX: Final = 16  # how many final zeros of a payload the search for its true length considers


def is_unused(tail: bytes) -> bool:
    """Return whether ``tail`` is preallocated space that never held a record. One corrupt byte in it is harmless."""
    return len(tail) - tail.count(0) <= 1


def could_be_torn(header: SegmentHeader, index: int, offset: int, tail: bytes) -> bool:
    """Return whether an interrupted write can have left the invalid record of entry ``index``.

    The record starts at ``offset`` in its segment, and ``tail`` is the content of the file from there on.
    """
    if len(tail) <= RECORD_HEADER_BYTES:
        return True
    if unexpected := _find_unexpected_bytes(header, index, tail):
        blanks = _find_blanks(tail, offset, RECORD_HEADER_BYTES)
        return all(any(position in blank for blank in blanks) for position in unexpected)
    length = int.from_bytes(tail[LENGTH_FIELD], "little")
    if not 1 <= length <= PAYLOAD_BYTES_MAX:
        return False
    end = RECORD_HEADER_BYTES + length
    if end <= len(tail):
        # The mark is correct, so a blank that lies within it has lost nothing.
        blanks = [blank for blank in _find_blanks(tail, offset, end) if blank.stop > MARK_BYTES]
        if not blanks or not _blanks_explain(_compute_syndrome(header, tail, length), blanks, end):
            return False
    return not _is_valid_with_another_length(header, tail, length)


def _find_unexpected_bytes(header: SegmentHeader, index: int, tail: bytes) -> list[int]:
    """Return the positions of the wrong bytes in the record's mark and index, whose correct values are known."""
    expected = [*enumerate(header.mark), *enumerate(index.to_bytes(8, "little"), INDEX_FIELD.start)]
    return [position for position, byte in expected if tail[position] != byte]


def _find_blanks(tail: bytes, offset: int, end: int) -> list[range]:
    """Return the positions in ``tail[:end]`` of each blank. ``tail`` starts at ``offset`` in its file."""
    blanks = []
    for sector_start in range(-(offset % SECTOR_BYTES), end, SECTOR_BYTES):
        start, stop = max(sector_start, 0), min(sector_start + SECTOR_BYTES, len(tail))
        if tail.count(0, start, stop) == stop - start:
            blanks.append(range(start, min(stop, end)))
    return blanks


def _is_valid_with_another_length(header: SegmentHeader, tail: bytes, length: int) -> bool:
    """Return whether the record is intact except for its length field, which reads ``length``."""
    next_record = tail.find(header.mark, RECORD_HEADER_BYTES)
    data_end = next_record if next_record >= 0 else len(tail.rstrip(b"\0"))
    data_length = data_end - RECORD_HEADER_BYTES
    one_byte_changes = (length ^ (change << shift) for shift in range(0, 32, 8) for change in range(1, 256))
    candidates = [
        *(length ^ (1 << bit) for bit in range(32)),
        *range(data_length, data_length + _TRAILING_ZEROS_MAX + 1),
        # Each attempt reads the whole record, so these many lengths are tried only where they include all of its data.
        *(candidate for candidate in one_byte_changes if candidate >= data_length),
    ]
    return any(
        _compute_syndrome(header, tail, candidate) == 0
        for candidate in candidates
        if 1 <= candidate <= len(tail) - RECORD_HEADER_BYTES
    )


def _compute_syndrome(header: SegmentHeader, tail: bytes, length: int) -> int:
    """Return the stored checksum XOR the checksum that the record would have if its length field read ``length``."""
    checksum = crc32c(length.to_bytes(4, "little"), header.seed)
    checksum = crc32c(memoryview(tail)[LENGTH_FIELD.stop : RECORD_HEADER_BYTES + length], checksum)
    return checksum ^ int.from_bytes(tail[CHECKSUM_FIELD], "little")


def _blanks_explain(syndrome: int, blanks: list[range], end: int) -> bool:
    """Return whether data that is missing from the blanks explains the syndrome of a record of ``end`` bytes."""
    missing_bytes = end - blanks[0].start
    if missing_bytes < _CHECKSUM_BYTES:
        # So few bytes can produce only some syndromes, which allows an exact answer for any kind of corruption.
        for _ in range(missing_bytes):
            syndrome = (syndrome << 8 & _CHECKSUM_MASK) ^ _REWIND[syndrome >> 24]
        return syndrome < 1 << 8 * missing_bytes
    position = _locate_flipped_bit(syndrome, end)
    # A bit that is missing from a blank is no sign of corruption, because the lost sector may have had only that bit.
    return position is None or any(position in blank for blank in blanks)


def _locate_flipped_bit(syndrome: int, end: int) -> int | None:
    """Return the position of the byte in which one flipped bit would cause ``syndrome``, or None if there is none."""
    if syndrome.bit_count() == 1:
        return CHECKSUM_FIELD.start
    for position in range(end - 1, CHECKSUM_FIELD.stop - 1, -1):
        syndrome = (syndrome << 8 & _CHECKSUM_MASK) ^ _REWIND[syndrome >> 24]
        if syndrome < 256 and syndrome.bit_count() == 1:
            return position
    return None


def _build_rewind_table() -> list[int]:
    """Return the table that undoes one byte's step of CRC-32C, indexed by the top byte of the step's result."""
    table = [0] * 256
    for byte in range(256):
        step = crc32c(bytes([byte])) ^ crc32c(b"\0")
        table[step >> 24] = (step << 8 & _CHECKSUM_MASK) | byte
    return table


_REWIND: Final = _build_rewind_table()
