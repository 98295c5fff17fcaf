"""Counts the tasks of a queue that belong to fallback workers, which autoscaling and diagnostics leave out."""

from __future__ import annotations

from tq.statemachine.apply import StateMachine
from tq.statemachine.attempts.feature_queues import NEEDS_LIMITS, type_of
from tq.statemachine.attempts.session_state import read_leases
from tq.statemachine.limits.gates import Gates
from tq.statemachine.tasks.task import unpack
from tq.store.tables import Table
from tq.store.txn import ReadTxn


def count_ready(machine: StateMachine, queue: int, gates: Gates) -> tuple[int, set[str]]:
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


def count_running(machine: StateMachine, txn: ReadTxn, queue: int) -> int:
    """Return the number of a queue's tasks that are leased to fallback workers."""
    name = machine.queue_name(queue)
    sessions = [session for session, worker in machine.fallbacks.workers.items() if name in worker.queues]
    ids = [id for session in sessions for id, _fence in read_leases(txn, session)]
    return sum([unpack(id, header).queue == queue for id, header in txn.get_many(Table.TASKS, ids).items()])
