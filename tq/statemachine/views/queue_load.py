"""Corrects a queue's counts for autoscaling and diagnosis, which count calls and leave out fallback workers.

The calls of running batches are estimated from a sample. Exact counters would slow down every grant.
"""

from typing import Final

from tq.statemachine.apply import StateMachine
from tq.statemachine.attempts.feature_queues import NEEDS_LIMITS, type_of
from tq.statemachine.attempts.session_state import Session, read_leases
from tq.statemachine.limits.gates import Gates
from tq.statemachine.tasks.task import unpack
from tq.store.tables import Table
from tq.store.txn import ReadTxn

SAMPLE_SESSIONS: Final = 4
SAMPLE_TASKS: Final = 32  # Per session.


def count_fallback_ready(machine: StateMachine, queue: int, gates: Gates) -> tuple[int, set[str]]:
    """Return the number of claimable tasks that await a fallback worker, and the types that have no other ones."""
    name, count = machine.queue_name(queue), 0
    gated = {lane.number: lane for lane in gates.lanes_in(queue)}
    types: dict[bool, set[str]] = {False: set(), True: set()}
    for lane in machine.ready_lanes(queue):
        base = gated[lane].base if lane & NEEDS_LIMITS else lane
        type_ = machine.type_name(type_of(base))
        is_reserved = machine.fallbacks.is_reserved(name, type_, base)
        types[is_reserved].add(type_)
        if is_reserved and (lane not in gated or gates.is_open(gated[lane])):
            count += machine.ready_counts[queue, lane]
    return count, types[True] - types[False]


def count_fallback_running(machine: StateMachine, txn: ReadTxn, queue: int) -> int:
    """Return the number of a queue's tasks that are leased to fallback workers."""
    name = machine.queue_name(queue)
    sessions = [session for session, worker in machine.fallbacks.workers.items() if name in worker.queues]
    ids = [id for session in sessions for id, _fence in read_leases(txn, session)]
    return sum([unpack(id, header).queue == queue for id, header in txn.get_many(Table.TASKS, ids).items()])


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
