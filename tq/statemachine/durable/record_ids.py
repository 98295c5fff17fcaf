"""Reads which tasks, groups and promises a step record refers to, so that the broker can retain them.

The state machine calls this code, so its result for a given record must never change. It deliberately does not use
``step_record.decode``, which gains fields over time.
"""

from __future__ import annotations

from typing import Final

from tq import limits
from tq.model import cbor

IDS_MAX: Final = 8
"""A record with more IDs is a batch, which would cost too much to track. Its tasks have ``kept_for`` instead."""
_RECORD_BYTES_MAX: Final = 4 * limits.KIB
_SHORT_ARRAY_HEADERS: Final = range(0x85, 0x98)  # CBOR arrays of 5 to 23 items.
_TASKS_KIND: Final = 4
_IDS_POSITION: Final = 4


def read_ids(record: bytes) -> list[bytes]:
    """Return the task, group and promise IDs in an encoded step record that describes a submission or a wait.

    The result is empty for other kinds of records, for malformed or large records, and for records with more than
    IDS_MAX IDs.
    """
    # Avoid decoding other records: byte 0 is the CBOR array header, and byte 1 is the record's kind.
    if not 2 < len(record) <= _RECORD_BYTES_MAX or record[1] != _TASKS_KIND or record[0] not in _SHORT_ARRAY_HEADERS:
        return []
    try:
        ids = cbor.loads(record)[_IDS_POSITION]
    except ValueError:
        return []
    if ids.__class__ is not list or len(ids) > IDS_MAX:
        return []
    return [id for id in ids if id.__class__ is bytes and len(id) == limits.ID_BYTES]
