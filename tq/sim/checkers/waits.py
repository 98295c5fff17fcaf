"""The rules ``answer``: a promise has one answer, and whoever gave another one was refused; and ``asleep``: no task
waits when something that it waits for has ended."""

from __future__ import annotations

from collections.abc import Iterator

from tq.model.enums import FINAL_STATES
from tq.sim.checkers.tasks import TaskHistory, Violation
from tq.statemachine.durable import suspension_record
from tq.statemachine.table_scan import scan
from tq.statemachine.tasks import task as t
from tq.statemachine.workflows import dependency_edges
from tq.store.tables import Table
from tq.store.txn import ReadTxn


def check_promises(tasks: dict[str, TaskHistory]) -> Iterator[Violation]:
    for id, task in tasks.items():
        answers = {
            (report.outcome, report.body)
            for report in task.reports
            if not report.fence and report.answer in ("applied", "already")
        }
        if len(answers) > 1:
            yield Violation("answer", id, f"these were all taken: {sorted(map(str, answers))}")


def find_missed_wakeups(txn: ReadTxn) -> list[str]:
    """Of a state whose news has all been told."""
    if dependency_edges.has_workflow_work(txn):
        return []
    found = []
    for id, raw in scan(txn, Table.TASKS):
        last = suspension_record.read(txn, id) if suspension_record.is_suspended(t.unpack(id, raw)) else None
        for other in [] if last is None else last.ids:
            if dependency_edges.read_state(txn, other)[0] in (None, *FINAL_STATES):
                found.append(f"asleep: task {id.hex()} waits, and {other.hex()} has ended")
    return found
