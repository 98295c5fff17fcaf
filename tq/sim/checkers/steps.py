"""The rule ``remembered``: a grant brings each row that was acknowledged to an earlier attempt, where it was put, and
nothing else; and no attempt adds any after a later one was granted.

Rows are never changed and stay as long as their task, so that holds over retries, too. What is read later than its
grant may have rows of later attempts besides.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from tq import limits
from tq.sim.checkers.history_records import Grant, History, StepWrite
from tq.sim.checkers.tasks import TaskHistory, Violation
from tq.statemachine.table_scan import scan
from tq.store.tables import Table
from tq.store.txn import ReadTxn


def check_steps(history: History, tasks: dict[str, TaskHistory]) -> Iterator[Violation]:
    if not history.step_writes:
        return
    recalled = {(recall.id, recall.fence): recall.rows for recall in history.steps_received}
    by_task: dict[str, list[StepWrite]] = defaultdict(list)
    for memory in history.step_writes:
        by_task[memory.id].append(memory)
    for id, task in tasks.items():
        memories = by_task[id]
        for grant in task.grants:
            rows = recalled.get((id, grant.fence)) if grant.has_steps else ()
            if grant.has_steps is not None and rows is not None:
                yield from _check_received_steps(id, grant, rows, memories)
        for memory in memories:
            if memory.answer == "applied" and any(
                grant.fence > memory.fence and grant.end < memory.start for grant in task.grants
            ):
                yield Violation("remembered", id, f"{memory.data} was added when a later attempt had been granted")


def find_orphaned_history(txn: ReadTxn) -> list[str]:
    """Rows of tasks that are not there any more."""
    ids = {key[: limits.ID_BYTES] for key, _ in scan(txn, Table.HISTORY)}
    return [f"history of {id.hex()}, which is gone" for id in sorted(ids) if txn.get(Table.TASKS, id) is None]


def _check_received_steps(
    id: str, grant: Grant, rows: tuple[str, ...], memories: list[StepWrite]
) -> Iterator[Violation]:
    for memory in memories:
        if memory.is_acknowledged and memory.fence < grant.fence and memory.data not in rows[memory.number :][:1]:
            yield Violation("remembered", id, f"fence {grant.fence} lacks {memory.data}, which was acknowledged")
    for number, row in enumerate(rows):
        sent = [memory for memory in memories if (memory.number, memory.data) == (number, row)]
        if not sent:
            yield Violation("remembered", id, f"fence {grant.fence} brought {row!r}, which nobody had sent")
        elif all(memory.answer == "stale" for memory in sent):
            yield Violation("remembered", id, f"fence {grant.fence} brought {row!r}, which was refused")
