"""The stored progress of copying a task's step records to the new task that reruns it (``tq run-again``).

A long step history is copied over several log entries. ``step_copy.py`` does that and writes this record.
"""

import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

from tq import limits
from tq.model import cbor
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

FILLER: Final = 0xFFFF
"""Stands for an omitted record in ``PendingCopy.numbers``."""
_FILLER_ROW: Final = keys.pack_u64(0) + cbor.dumps([6, b"", "", 0, []])  # A PASSED record without keys has no effect.
_HEAD: Final = struct.Struct(">16sIQ")
assert limits.STEP_LOG_ROWS_END < FILLER


class PendingCopy(NamedTuple):
    """The progress of a copy. The *successor* is the task that reruns the source.

    Attributes:
        source: The ID of the task whose records are copied.
        copied_count: The number of records that the successor already has.
        due_ms: The log time of the timer for the next slice.
        numbers: For each of the successor's inherited records, its number in the source, or FILLER.
    """

    source: bytes
    copied_count: int
    due_ms: int
    numbers: Sequence[int]

    def pack(self) -> bytes:
        """Encode the progress for the store: a fixed header, and then the numbers of the records as 16-bit integers."""
        head = _HEAD.pack(self.source, self.copied_count, self.due_ms)
        return head + struct.pack(f">{len(self.numbers)}H", *self.numbers)

    def read_source_row(self, txn: ReadTxn, number: int) -> bytes:
        """Read the original task's step record that becomes record ``number`` of the task that reruns it.

        If the rerun does not reuse that step (FILLER), the result is an empty record, which keeps the numbering intact.
        """
        old_number = self.numbers[number]
        value = (
            _FILLER_ROW if old_number == FILLER else txn.get(Table.HISTORY, keys.step_log_row(self.source, old_number))
        )
        if value is None:
            raise AssertionError(f"step record {old_number} of task {self.source.hex()} is missing")
        return value


def read_pending_copy(txn: ReadTxn, successor: bytes) -> PendingCopy | None:
    """Return the progress of copying step records into the task ``successor``, or None if no copy is in progress."""
    raw = txn.get(Table.KEYS, keys.pending_copy(successor))
    if raw is None:
        return None
    source, copied_count, due_ms = _HEAD.unpack_from(raw)
    numbers = struct.unpack_from(f">{(len(raw) - _HEAD.size) // 2}H", raw, _HEAD.size)
    return PendingCopy(source, copied_count, due_ms, numbers)
