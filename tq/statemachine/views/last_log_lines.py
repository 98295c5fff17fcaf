"""The last log lines of attempts that timed out or crashed.

A failed attempt's lines are part of the error that its worker reports. A timeout, a missed deadline and a crash are
recorded by the broker instead, so the worker sends those lines separately. The leader stores them in the key-value
store (``key_values.py``), and this view joins them with the task's history.

Rejected: a command that writes them into the history. It would need a new log entry format, and the first timeout after
an upgrade would then make a rollback impossible.
"""

from typing import Final

from tq import limits
from tq.model import cbor
from tq.model.enums import State
from tq.model.positions import ERROR_MESSAGE, ERROR_TRACEBACK, ERROR_TYPE
from tq.model.views import AttemptView
from tq.statemachine import key_values
from tq.statemachine.attempts import history
from tq.statemachine.tasks import task as t
from tq.store.txn import ReadTxn

KEEP_MS_MAX: Final = 7 * 86_400_000
"""The leader removes a purged task's entries. This limit also covers those that it misses, as during a failover."""

_FENCE_LIST: Final = "fences"

_ERRORS_BY_OUTCOME: Final = {
    history.TIMED_OUT: None,  # The row has an error of its own.
    history.CRASHED: ["WorkerLost", "the attempt's process crashed, or its lease expired"],
    history.DEADLINE: ["DeadlinePassed", "the task's deadline passed while the attempt was running"],
}
"""The outcomes for which log lines are kept, because they have no traceback."""


def entry_key(id: bytes, fence: int | str) -> str:
    """Return the key under which an attempt's last log lines are kept in the key-value store.

    The key is padded beyond the length that the protocol allows, so that no client can read or write it.
    """
    return f"last lines {id.hex()} {fence}".ljust(limits.KEY_CHARS_MAX + 1)


def build_entries(txn: ReadTxn, id: bytes, fence: int, text: str) -> dict[str, bytes]:
    """Return the entries to write to the key-value store for an attempt's last log lines (``text``).

    The result is empty unless the attempt is running, timed out, crashed or reached its deadline. A second entry lists
    the fencing tokens of the task's attempts, so that the lines can be found and deleted after the task is purged.
    """
    task = t.read_task(txn, id)
    if task is None:
        return {}
    rows = [row for row, _size in history.read_rows_lazily(txn, task, is_reversed=True)]
    is_running = task.state is State.RUNNING and task.fence == fence
    if not is_running and not any(
        row[history.ROW_FENCE] == fence and row[history.ROW_KIND] in _ERRORS_BY_OUTCOME for row in rows
    ):
        return {}
    fences = sorted({task.fence, *(row[history.ROW_FENCE] for row in rows)})
    return {entry_key(id, fence): text.encode(), entry_key(id, _FENCE_LIST): cbor.dumps(fences)}


def keys_of_purged(txn: ReadTxn, id: bytes) -> list[str]:
    """Return the key-value store keys that still hold the log lines of a purged task."""
    entry = key_values.read(txn, entry_key(id, _FENCE_LIST))
    if entry is None:
        return []
    _log_index, encoded_fences = entry
    return [entry_key(id, fence) for fence in (*cbor.loads(encoded_fences), _FENCE_LIST)]


def add_to_history(txn: ReadTxn, id: bytes, attempts: list[AttemptView]) -> None:
    """Add the worker's last log lines to each attempt in a task's history view that timed out or crashed.

    The lines take the place of the traceback. An attempt that has no error of its own gets a standard one.
    """
    for attempt in attempts:
        lines = _read_lines(txn, id, attempt["outcome"], attempt["fence"])
        if lines is not None:
            error = attempt["error"] or _ERRORS_BY_OUTCOME[attempt["outcome"]]
            if error is None:
                raise AssertionError("an attempt that timed out has an error")
            attempt["error"] = [error[ERROR_TYPE], error[ERROR_MESSAGE], lines]


def add_to_error(txn: ReadTxn, task: t.Task, error: list[str] | None) -> list[str] | None:
    """Return a task's error, with the last log lines of the failed attempt in place of an empty traceback.

    An attempt that timed out or crashed has no traceback, but its worker may have stored log lines. The lines come from
    the latest attempt that recorded an error. A lost lease or a missed deadline records none, so if no attempt has an
    error, the latest attempt is used. History rows for reports that were rejected as stale are not attempts.
    """
    if error is None or error[ERROR_TRACEBACK]:
        return error
    failed_row = None
    for row, _size in history.read_rows_lazily(txn, task, is_reversed=True):
        if row[history.ROW_ERROR] is not None:
            failed_row = row
            break
        if failed_row is None and row[history.ROW_KIND] != history.STALE:
            failed_row = row
    lines = (
        None
        if failed_row is None
        else _read_lines(txn, task.id, failed_row[history.ROW_KIND], failed_row[history.ROW_FENCE])
    )
    return error if lines is None else [error[ERROR_TYPE], error[ERROR_MESSAGE], lines]


def _read_lines(txn: ReadTxn, id: bytes, outcome: str, fence: int) -> str | None:
    entry = key_values.read(txn, entry_key(id, fence)) if outcome in _ERRORS_BY_OUTCOME else None
    # The entry in the key-value store is (log index, value).
    return None if entry is None else entry[1].decode()
