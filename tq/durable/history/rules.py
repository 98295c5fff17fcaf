"""The rules of a step history: what a task's declaration decides about it, and how large it may become."""

from collections.abc import Callable
from typing import Final, NamedTuple

from tq import limits
from tq.model import cbor
from tq.model.step_record import KIND_OFFSET, Kind, is_start_record


class HistoryRule(NamedTuple):
    """The rule of one declared function. A history that has already begun keeps the rule that it has stored.

    Attributes:
        is_durable: Whether the function is an ``@app.durable_task``.
        may_wait: Whether the function may be suspended, and replayed when it resumes.
        wait_for_cleanup: Whether the task finishes only after its compensations.
        pause_on: Pauses the task if an error matches (see ``StepLog.pause_at_error``).
    """

    is_durable: bool = False
    may_wait: bool = True
    wait_for_cleanup: bool = True
    pause_on: Callable[..., bool] | None = None


LOW_LEVEL_RULE: Final = HistoryRule()
"""The rule of a handler that belongs to no app."""


# ---- Size --------------------------------------------------------------------------------------------
# The size of a step history, and the record in which a run stores a reading of it for replays.
#
# That record is a PASSED row without keys (``tq/model/step_record.py``), followed by ``[key, *HistorySize]``. Earlier
# releases ignore it.


class HistorySize(NamedTuple):
    """The size of a task's step history, as returned by ``history_size``.

    Attributes:
        records: The number of records, not counting those that only mark a start. The limit is 10,000.
        size_bytes: The total size of the records. The limit is 64 MiB, and also includes the arguments of
            compensations, which are not counted here.
        compensations: The number of registered compensations. The limit is 1,000.
    """

    records: int = 0
    size_bytes: int = 0
    compensations: int = 0

    @property
    def percent_full(self) -> int:
        """How close the history is to the nearest of its three limits, from 0 to 100."""
        return max(
            100 * self.records // limits.STEP_LOG_ROWS_MAX,
            100 * self.size_bytes // limits.STEP_LOG_BYTES_MAX,
            100 * self.compensations // limits.UNDOS_MAX,
        )


def add_row(size: HistorySize, row: bytes) -> HistorySize:
    """Return the size of a history after one more encoded record."""
    kind = row[KIND_OFFSET]
    if kind == Kind.PASSED and is_start_record(row):
        return size
    records, size_bytes, compensations = size
    return tuple.__new__(HistorySize, (records + 1, size_bytes + len(row), compensations + (kind == Kind.BEGUN)))


def is_within_limits(size: HistorySize) -> bool:
    return size.records <= limits.STEP_LOG_ROWS_MAX and size.size_bytes <= limits.STEP_LOG_BYTES_MAX


def encode_reading(key: bytes, size: HistorySize) -> bytes:
    return cbor.dumps([int(Kind.PASSED), b"", "", 0, [], [key, *size]])


def decode_reading(row: bytes) -> dict[bytes, HistorySize]:
    """Return the reading in a PASSED row by its key, or nothing if the row has none."""
    match cbor.loads(row):
        case [_kind, _key, _name, _ms, _keys, [bytes(key), int(records), int(size_bytes), int(compensations), *_], *_]:
            return {key: HistorySize(records, size_bytes, compensations)}
        case _:
            return {}
