"""Checks that each attempt of a durable task receives every acknowledged step of earlier attempts, and no unstored one.

This is the ``remembered`` rule.

An attempt also cannot add a step after a later attempt has been granted. Steps are immutable and exist as long as their
task, so the rule holds across manual retries. Steps that are fetched after the grant may include those of later
attempts.
"""

from collections import defaultdict
from collections.abc import Iterator

from tq.sim.checkers.history_records import Grant, History, StepWrite
from tq.sim.checkers.tasks import TaskHistory, Violation
from tq.statemachine.table_scan import scan
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn


def check_steps(history: History, tasks: dict[str, TaskHistory]) -> Iterator[Violation]:
    """Yield a violation for each lease (grant) with the wrong steps, and each step stored by an old attempt."""
    if not history.step_writes:
        return
    received_rows = {(received.id, received.fence): received.rows for received in history.steps_received}
    by_task: dict[str, list[StepWrite]] = defaultdict(list)
    for write in history.step_writes:
        by_task[write.id].append(write)
    for id, task in tasks.items():
        writes = by_task[id]
        for grant in task.grants:
            # `has_steps` is whether the lease came with a step history, or None if the simulation did not record that.
            rows = received_rows.get((id, grant.fence)) if grant.has_steps else ()
            # Compare only if it is known which steps this attempt received.
            if grant.has_steps is not None and rows is not None:
                yield from _check_received_steps(id, grant, rows, writes)
        for write in writes:
            # The broker stored a write that was sent after a worker had already received a newer lease.
            if write.answer == "applied" and any(
                grant.fence > write.fence and grant.end < write.start for grant in task.grants
            ):
                yield Violation(
                    "remembered", id, f"step {write.data} was stored after a later attempt had been granted"
                )


def find_orphaned_history(txn: ReadTxn) -> list[str]:
    """Describe each task that no longer exists but still has history rows."""
    ids = {key[keys.HISTORY_TASK_ID] for key, _ in scan(txn, Table.HISTORY)}
    return [
        f"history rows remain for the deleted task {id.hex()}" for id in sorted(ids) if txn.get(Table.TASKS, id) is None
    ]


def _check_received_steps(id: str, grant: Grant, rows: tuple[str, ...], writes: list[StepWrite]) -> Iterator[Violation]:
    """Check the step history (``rows``) that one attempt received against the ``writes`` for its task."""
    for write in writes:
        # The slice holds the row at the write's position, or is empty if the history is shorter.
        if write.is_acknowledged and write.fence < grant.fence and write.data not in rows[write.number :][:1]:
            yield Violation(
                "remembered", id, f"the grant with fence {grant.fence} lacks step {write.data}, which was acknowledged"
            )
    for number, row in enumerate(rows):
        sent = [write for write in writes if (write.number, write.data) == (number, row)]
        if not sent:
            yield Violation(
                "remembered", id, f"the grant with fence {grant.fence} has step {row!r}, which was never sent"
            )
        elif all(write.answer == "stale" for write in sent):
            yield Violation(
                "remembered", id, f"the grant with fence {grant.fence} has step {row!r}, which was rejected"
            )
