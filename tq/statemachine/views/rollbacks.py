"""Recognizes *rollbacks*: sagas that the application has ended with ``Fatal``, and whose compensations have run.

A rollback is a business outcome, such as a declined card, so it needs no operator. The task is still dead. Exhausted
attempts, deadlines, ``give_up_on`` and tq's own subclasses of ``Fatal`` are not rollbacks. Neither is the failure of a
compensation, or of a task without compensations, which could have returned a value instead.
"""

from __future__ import annotations

from tq.model.enums import STEP_HEADER, Reason, State
from tq.model.failure_facts import FATAL_REASON
from tq.model.task_spec import parse
from tq.statemachine.attempts import history
from tq.statemachine.durable import step_log
from tq.statemachine.tasks.task import Task
from tq.store.tables import Table
from tq.store.txn import ReadTxn


def has_chosen_rollback(txn: ReadTxn, task: Task) -> bool:
    """Return whether a task is dead because it raised ``Fatal``, and has begun to run its compensations."""
    if task.state is not State.DEAD or task.reason != Reason.PERMANENT:
        return False
    header = step_log.read_header(txn, task)
    if not header.undo_count or header.has_successor or not (header.is_undone or header.undo_ms):
        return False
    rows = (row for row, _size in history.read_rows_lazily(txn, task, is_reversed=True) if row[history.ROW_ERROR])
    if history.failure_facts(next(rows, None)).no_retry_reason != FATAL_REASON:
        return False
    is_compensation = STEP_HEADER in dict(parse(txn.get(Table.SPECS, task.id) or b"").headers)
    return not is_compensation and not step_log.read_rejected_undos(txn, task.id, 1)
