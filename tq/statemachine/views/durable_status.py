"""Derives what a durable task is doing, and why it is paused, for task views and explanations."""

from __future__ import annotations

from typing import Final

from tq.model.enums import FINAL_STATES, DurableStatus, Reason, State
from tq.model.views import TaskView
from tq.statemachine.durable import pause_record, step_log, suspension_record
from tq.statemachine.tasks import task as t
from tq.store.tables import Table
from tq.store.txn import ReadTxn

_AWAITED_CHECKED_MAX: Final = 20  # How many of the awaited tasks are checked for an open promise.


def durable_status(txn: ReadTxn, task: t.Task) -> DurableStatus | None:
    """Return what an unfinished durable task is doing, or None if the task has finished or has no step history.

    A suspended task is classified by what will wake it: APPROVAL for a promise that has no value yet (``UNANSWERED``),
    WAITING for other tasks or signals, and SLEEPING for only a timer.
    """
    if task.state in FINAL_STATES or not step_log.count_records(txn, task):
        return None
    if pause_record.read(txn, task.id) is not None:
        return DurableStatus.PAUSED
    if task.state is State.RUNNING:
        return DurableStatus.RUNNING
    if task.state is not State.WAITING:
        return DurableStatus.QUEUED
    suspension = suspension_record.read(txn, task.id) if suspension_record.is_suspended(task) else None
    if suspension is None:
        # The task is cleaning up, or is waiting to take over the result of a task that its function has returned.
        return DurableStatus.WAITING
    headers = txn.get_many(Table.TASKS, suspension.ids[:_AWAITED_CHECKED_MAX])
    if any(t.reason_of(raw) == Reason.UNANSWERED for raw in headers.values()):
        return DurableStatus.APPROVAL
    return DurableStatus.WAITING if suspension.ids or suspension.signals else DurableStatus.SLEEPING


def add_durable_fields(txn: ReadTxn, task: t.Task, view: TaskView) -> None:
    """Add the ``durable_status`` and ``divergence`` fields to a task's view, omitting those that do not apply.

    A task is paused if its code stops matching its step history. ``divergence`` then describes the mismatch.
    ``recorded`` is the step that the history expected, ``held`` lists the calls that the code made instead, and
    ``may_repeat`` lists those of them that could repeat finished work. ``tries`` counts the automatic tries since the
    pause.
    """
    status = durable_status(txn, task)
    if status is None:
        return
    view["durable_status"] = status.value
    pause = pause_record.read(txn, task.id) if status is DurableStatus.PAUSED else None
    if pause is None:
        return
    divergence = pause.divergence
    view["divergence"] = {
        "position": divergence.position,
        "recorded": divergence.recorded,
        "held": divergence.held,
        "cause": divergence.cause,
        "unmatched": divergence.unmatched,
        "detail": divergence.detail,
        "may_repeat": divergence.may_repeat,
        "message": divergence.describe(),
        "tries": pause.tries,
        "since_ms": pause.since_ms,
    }
