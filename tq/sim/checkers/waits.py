"""Checks that a promise (a task that a client completes) has one result, and that no suspended task misses its wake-up.

These are the ``answer`` and ``asleep`` rules.
"""

from collections.abc import Iterator

from tq.model.enums import FINAL_STATES
from tq.sim.checkers.tasks import TaskHistory, Violation
from tq.statemachine.durable import mailbox, suspension_record
from tq.statemachine.table_scan import scan
from tq.statemachine.tasks import task as t
from tq.statemachine.workflows import dependency_edges
from tq.store.tables import Table
from tq.store.txn import ReadTxn


def check_promises(tasks: dict[str, TaskHistory]) -> Iterator[Violation]:
    """Yield a violation for each promise for which different results were accepted.

    A promise is completed by a client instead of a worker, so its reports have no fencing token.
    """
    for id, task in tasks.items():
        results = {
            (report.outcome, report.body)
            for report in task.reports
            # "applied" means that the broker accepted the result, and "already" that it had accepted the same one
            # before.
            if not report.fence and report.answer in ("applied", "already")
        }
        if len(results) > 1:
            yield Violation("answer", id, f"the promise accepted several results: {sorted(map(str, results))}")


def find_missed_wakeups(txn: ReadTxn) -> list[str]:
    """Describe each task that is still suspended although an awaited task has finished or signal has arrived.

    Returns an empty list while the state machine still has workflow notifications to process.
    """
    if dependency_edges.has_workflow_work(txn):
        return []
    problems = []
    for id, raw in scan(txn, Table.TASKS):
        suspension = suspension_record.read(txn, id) if suspension_record.is_suspended(t.unpack(id, raw)) else None
        for awaited_id in [] if suspension is None else suspension.ids:
            # The state is None if the awaited task no longer exists, which must end the wait too.
            if dependency_edges.read_state(txn, awaited_id)[0] in (None, *FINAL_STATES):
                problems.append(f"asleep: task {id.hex()} is still suspended, although {awaited_id.hex()} has finished")
        for name in [] if suspension is None else suspension.signals:
            if mailbox.peek(txn, id, name) is not None:
                problems.append(f"asleep: task {id.hex()} is still suspended, although it has the signal {name!r}")
    return problems
