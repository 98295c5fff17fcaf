"""Finds the run that keeps a schedule from starting its next one."""

from __future__ import annotations

from tq.model.enums import FINAL_STATES, State
from tq.statemachine.schedules.crons import Schedule
from tq.statemachine.tasks import task as t
from tq.store.tables import Table
from tq.store.txn import ReadTxn


def find_blocking_run(txn: ReadTxn, schedule: Schedule) -> t.Task | None:
    """Return the oldest run that can block the schedule, preferably one that is not waiting itself."""
    ids = schedule.last_ids
    if schedule.plan.overlap == "allow":  # Only a unique key can then cause skips, and the latest run would hold it.
        ids = ids[-1:] if schedule.skipped and schedule.last_error is None else []
    runs = [
        t.unpack(id, raw) for id in ids if (raw := txn.get(Table.TASKS, id)) and t.state_of(raw) not in FINAL_STATES
    ]
    return min(runs, key=lambda run: run.state is State.WAITING, default=None)
