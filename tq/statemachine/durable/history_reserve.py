"""Gives a full step log more room after a manual retry, and for an unwinding.

The fix for a full history is code that continues as new. The interrupted iteration must finish before it reaches that
call, and needs more records to do so. Each retry adds a reserve, so that one retry without the fix does no harm.
"""

from typing import Final

from tq import limits
from tq.statemachine import replay_only
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts import history
from tq.statemachine.tasks.task import Task

UNSTORED_HISTORY_ERROR: Final = "tq.worker.steps.writing.MemoryLost"
"""The type of the error with which a worker fails a task whose history is full. It is never retried automatically."""


def has_room(ctx: ApplyContext, task: Task, record_count: int, size_bytes: int, undo_count: int) -> bool:
    """Return whether the task's step log may grow to this size."""
    if fits(0, record_count, size_bytes, undo_count):
        return True
    if ctx.state_format < replay_only.HISTORY_RESERVE_FORMAT:
        return False
    reserves = limits.RESERVES_MAX if task.is_unwinding else _count_reserves(ctx, task)
    return fits(reserves, record_count, size_bytes, undo_count)


def fits(reserves: int, record_count: int, size_bytes: int, undo_count: int = 0) -> bool:
    return (
        record_count <= limits.STEP_LOG_ROWS_MAX + reserves * limits.RESERVE_ROWS
        and size_bytes <= limits.STEP_LOG_BYTES_MAX + reserves * limits.RESERVE_BYTES
        and undo_count <= limits.UNDOS_MAX + reserves * limits.RESERVE_UNDOS
    )


def _count_reserves(ctx: ApplyContext, task: Task) -> int:
    """Count the attempts of the current run that have failed because their history could not be stored."""
    count = 0
    for row, _size in history.read_rows_lazily(ctx.txn, task, is_reversed=True):
        if row[history.ROW_KIND] == history.CONTINUED or count == limits.RESERVES_MAX:
            break
        if row[history.ROW_KIND] == history.FAILED:
            error_type, _message, _traceback = row[history.ROW_ERROR]
            count += error_type == UNSTORED_HISTORY_ERROR
    return count
