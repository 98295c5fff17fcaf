"""Finds the step of an unfinished task that has failed and that its ``retry`` policy will try again."""

from __future__ import annotations

from typing import Final

from tq import limits
from tq.model import step_record
from tq.model.step_record import Kind, StepRecord
from tq.statemachine.durable import step_log
from tq.statemachine.tasks.task import Task
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

# Concurrent steps can add records after a failed try, but the next try is among the newest records again.
RECORDS_CHECKED_MAX: Final = 1_000
BYTES_CHECKED_MAX: Final = 4 * limits.MIB


def find_failing_step(
    txn: ReadTxn, task: Task, records_max: int = RECORDS_CHECKED_MAX, bytes_max: int = BYTES_CHECKED_MAX
) -> StepRecord | None:
    """Return the newest record of a failed try whose step has no later record, or None if there is none."""
    count, read_bytes = step_log.count_records(txn, task), 0
    later_keys: set[bytes] = set()
    for number in reversed(range(max(0, count - records_max), count)):
        value = txn.get(Table.HISTORY, keys.step_log_row(task.id, number))
        if value is None or read_bytes > bytes_max:  # A rerun may not have copied its older records yet.
            break
        read_bytes += len(value)
        row = value[step_log.TIME_BYTES :]
        key = step_record.peek_key(row)
        if (record := step_record.decode_note(row)) is not None:
            if record.kind is Kind.TRY and key not in later_keys and _has_error(record):
                return record
            if isinstance(record.keys, list):  # The code no longer calls these steps.
                later_keys.update(skipped for skipped in record.keys if isinstance(skipped, bytes))
        later_keys.add(key)
    return None


def _has_error(record: StepRecord) -> bool:
    """Return whether a record has a well-formed error. The broker stores records without validating them."""
    return isinstance(record.error, list) and [type(part) for part in record.error] == [str, str, str]
