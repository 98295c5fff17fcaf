"""Tests for the service that runs bulk operations in slices."""

from typing import Any

import pytest

from tests.unit.broker.rig import BrokerRig, fail, task, task_id
from tq import limits
from tq.broker.leader.services import incremental
from tq.errors import Backpressure, BrokerUnavailable, NotLeader
from tq.protocol import messages as m
from tq.statemachine.commands import JobStep
from tq.statemachine.tasks.bulk_jobs import BulkJob
from tq.store.memory import MemoryStore
from tq.store.tables import Table

A, B = b"A" * 16, b"B" * 16


class Rig:
    def __init__(self, *operations: bytes) -> None:
        self.txn = MemoryStore().txn
        for index, operation in enumerate(operations):
            self.txn.put(Table.JOBS, operation, BulkJob(0, [], None, 0, 0, index, []).encode())
        self.proposed: list[tuple[Any, Any]] = []
        self.refuse: Exception | None = None
        self.jobs = incremental.IncrementalService(lambda: incremental.next_job_step(self.txn), 1, self._propose)

    def _propose(self, command, operations, size, done):
        if self.refuse:
            raise self.refuse
        self.proposed.append((command, done))


def test_oldest_job_runs_first_and_alone():
    rig = Rig(A, B)
    rig.jobs.run_once()
    rig.jobs.run_once()
    assert [command for command, _ in rig.proposed] == [JobStep(A, limits.JOB_SLICE_TASKS)]
    rig.txn.delete(Table.JOBS, A)
    rig.proposed[0][1]([A, 0, 5, 5, True], 10)
    assert rig.proposed[1][0].operation == B, "immediately, without waiting for the next tick"
    rig.txn.delete(Table.JOBS, B)
    rig.proposed[1][1]([B, 0, 5, 5, True], 11)
    rig.jobs.run_once()
    assert len(rig.proposed) == 2


@pytest.mark.parametrize("error", [Backpressure("full"), NotLeader("no")])
def test_rejected_proposals_are_tolerated(error):
    rig = Rig(A)
    rig.refuse = error
    rig.jobs.run_once()
    rig.refuse = None
    rig.jobs.run_once()
    assert len(rig.proposed) == 1


def test_lost_step_is_repeated_at_the_next_tick():
    rig = Rig(A)
    rig.jobs.run_once()
    rig.proposed[0][1](BrokerUnavailable("lost"), 0)
    assert len(rig.proposed) == 1, "not in a tight loop"
    rig.jobs.run_once()
    assert len(rig.proposed) == 2


# ---- with a real broker -------------------------------------------------------------------------------


def dead_tasks(broker_rig: BrokerRig, count: int):
    peer = broker_rig.connect()
    session = peer.register()
    for start in range(0, count, 500):
        peer.submit(*[task(number) for number in range(start, start + 500)])
        grants = peer.claim(session, start + 1, 500)
        peer.report(session, *[fail(grant, permanent=True) for grant in grants])
    return peer


def drain(peer, kind, operation, broker_rig, filter_=None):
    for _ in range(100):
        job = peer.call(kind, operation, None, filter_ or {"state": "dead"}).job
        if job[4]:
            return job
        broker_rig.advance_ms(50)
    raise AssertionError("the job does not end")


def test_bulk_retry_completes():
    broker_rig = BrokerRig()
    peer = dead_tasks(broker_rig, 1_500)
    first = peer.call(m.RetryTasks, A, None, {"state": "dead"}).job
    assert not first[4]
    done = drain(peer, m.RetryTasks, A, broker_rig)
    assert done[2] == 1_500
    (queue,) = peer.call(m.Queues).queues
    assert (queue["dead"], sum(queue["pending"].values())) == (0, 1_500)


def test_bulk_purge_completes_across_a_restart():
    broker_rig = BrokerRig()
    peer = dead_tasks(broker_rig, 1_500)
    peer.ask(m.PurgeTasks, A, None, {"state": "dead"})
    for _ in range(3):
        broker_rig.peers[-1].rig._pass()
    broker_rig.lose_power()
    broker_rig.start()
    broker_rig.advance_ms(500)
    peer = broker_rig.connect()
    done = drain(peer, m.PurgeTasks, A, broker_rig)
    assert done[2] == 1_500
    assert peer.call(m.Queues).queues == [], "a queue exists while it has tasks"


def test_other_requests_are_served_while_a_job_runs():
    broker_rig = BrokerRig(has_late_sync=True)
    peer = broker_rig.connect()
    register = peer.ask(m.RegisterWorker, b"s" * 16, "w", ["work"], ["default"])
    broker_rig.settle()
    broker_rig.finish_sync()
    peer.reply(register)
    for start in range(0, 4_000, 1_000):
        peer.ask(m.SubmitTask, [task(number) for number in range(start, start + 1_000)])
        broker_rig.settle()
        broker_rig.finish_sync()
    cancel = [peer.ask(m.CancelTask, [task_id(n) for n in range(s, s + 1_000)], 0) for s in range(0, 4_000, 1_000)]
    for _ in range(8):
        broker_rig.settle()
        broker_rig.finish_sync()
    assert all(rid in peer.answers for rid in cancel)
    job = peer.ask(m.PurgeTasks, A, None, {"state": "cancelled"})
    broker_rig.settle()
    broker_rig.finish_sync()
    peer.reply(job)
    broker_rig.tick()
    other = broker_rig.connect()
    submit = other.ask(m.SubmitTask, [task(9_000)])
    for _ in range(3):
        broker_rig.settle()
        broker_rig.finish_sync()
    assert submit in other.answers, "the submission does not wait for the job"
