"""Reads which tasks, groups and promises a step record refers to, so that the broker can retain them.

The state machine calls this code, so its result for a given record and log format must never change. It deliberately
does not use ``step_record.decode``, which gains fields over time.
"""

from typing import Final

from tq import limits
from tq.model import cbor
from tq.statemachine import replay_only

IDS_MAX: Final = 1_000
"""How many IDs of one record are tracked. The other tasks of a larger batch are retained only by ``kept_for``."""
SHORT_IDS_MAX: Final = 8
"""The most IDs that a short record has."""
_SHORT_RECORD_BYTES_MAX: Final = 4 * limits.KIB
_SHORT_ARRAY_HEADERS: Final = range(0x85, 0x98)  # CBOR arrays of 5 to 23 items.
_TASKS_KIND: Final = 4
_IDS_POSITION: Final = 4


def read_ids(record: bytes, log_format: int) -> list[bytes]:
    """Return the tracked task, group and promise IDs in an encoded step record that describes a submission or a wait.

    The result is empty for other kinds of records, and for malformed records.
    """
    is_short_only = log_format < replay_only.RUN_REFERENCES_FORMAT
    # Avoid decoding other records: byte 0 is the CBOR array header, and byte 1 is the record's kind.
    if len(record) <= 2 or record[1] != _TASKS_KIND or record[0] not in _SHORT_ARRAY_HEADERS:
        return []
    if is_short_only and len(record) > _SHORT_RECORD_BYTES_MAX:
        return []
    try:
        ids = cbor.loads(record)[_IDS_POSITION]
    except ValueError:
        return []
    if ids.__class__ is not list or (is_short_only and len(ids) > SHORT_IDS_MAX):
        return []
    return [id for id in ids[:IDS_MAX] if id.__class__ is bytes and len(id) == limits.ID_BYTES]


def estimate_count(record: bytes) -> int:
    """Return about how many IDs ``read_ids`` finds in a long record, without decoding it. A short record gives 0."""
    count = len(record) // limits.ID_BYTES
    return min(count, IDS_MAX) if count > SHORT_IDS_MAX and record[1] == _TASKS_KIND else 0
