"""Estimates how many calls a queue's running tasks are, from a sample. Exact counters would slow down every grant."""

from __future__ import annotations

from typing import Final

from tq.statemachine.attempts.session_state import Session, read_leases
from tq.statemachine.tasks.task import unpack
from tq.store.tables import Table
from tq.store.txn import ReadTxn

SAMPLE_SESSIONS: Final = 4
SAMPLE_TASKS: Final = 32  # Per session.


def count_running_calls(txn: ReadTxn, queue: int, running: int, sessions: list[Session]) -> int:
    """Return the calls among ``running`` tasks. ``sessions`` are those that may run batches from the queue."""
    sizes: list[int] = []
    for session in sessions[:SAMPLE_SESSIONS]:
        leases = read_leases(txn, session.id)
        ids = [id for id, _fence in leases[:: len(leases) // SAMPLE_TASKS + 1]]
        for id, header in txn.get_many(Table.TASKS, ids).items():
            task = unpack(id, header)
            sizes.append(max(1, task.named.batch_size) if task.named and task.queue == queue else 1)
    if not sizes:
        return running
    # All items of a batch except one share a call. The unit is a millionth of a task.
    shared = sum([(size - 1) * 10**6 // size for size in sizes]) * sum([session.held_count for session in sessions])
    return max(min(running, 1), running - round(shared // len(sizes), -6) // 10**6)
