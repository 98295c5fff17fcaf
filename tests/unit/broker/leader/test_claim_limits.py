"""Tests that workers wait while a limit is reached, wake when it opens, and cause no log entries in between."""

import pytest

from tests.unit.broker.leader.parked_claims import fed, parked_workers
from tests.unit.broker.rig import BrokerRig, complete, id_of, task, task_id
from tq.protocol import messages as m


@pytest.fixture
def rig() -> BrokerRig:
    return BrokerRig()


def limit(peer, **changes):
    peer.call(m.SetQueue, b"operation-limits", "default", changes, "ana")


@pytest.mark.parametrize("is_of_queue", [True, False])
def test_only_as_many_workers_wake_as_can_start(rig, is_of_queue):
    peer = rig.connect()
    if is_of_queue:
        limit(peer, concurrency=2)
    more = {} if is_of_queue else {"concurrency_key": ("k", 2)}
    members = parked_workers(rig, 4)
    peer.submit(*[task(n, **more) for n in range(1, 6)])
    rig.settle()
    first, second = fed(members)
    index = rig.broker.replica.applier.applied_index
    rig.advance_ms(1_000)
    assert rig.broker.replica.applier.applied_index == index, "a log entry was written while the limit was reached"
    worker, session, rid = members[first]
    worker.report(session, complete(worker.reply(rid).grants[0]))
    rig.settle()
    assert len(fed(members)) == 3
    assert second in fed(members)


@pytest.mark.parametrize("is_of_queue", [True, False])
def test_rate_limit_wakes_workers_on_time(rig, is_of_queue):
    peer = rig.connect()
    if is_of_queue:
        limit(peer, rate="1/s")
    more = {} if is_of_queue else {"rate_key": ("k", "1/s")}
    members = parked_workers(rig, 3)
    peer.submit(*[task(n, **more) for n in range(1, 4)])
    rig.settle()
    assert len(fed(members)) == 1
    rig.advance_ms(900)
    assert len(fed(members)) == 1
    rig.advance_ms(200)
    assert len(fed(members)) == 2
    rig.advance_ms(1_000)
    assert len(fed(members)) == 3


def test_dead_worker_frees_its_slots(rig):
    peer = rig.connect()
    peer.submit(task(1, concurrency_key=("k", 1)), task(2, concurrency_key=("k", 1)))
    lost, other = rig.connect(), rig.connect()
    (grant,) = lost.claim(lost.register(), 1, n=5)
    assert id_of(grant) == task_id(1)
    session = other.register(2)
    assert other.claim(session, 1, n=5) == []
    for _ in range(12):
        rig.advance_ms(500)
        other.heartbeat(session)
    assert len(other.claim(session, 2, n=5)) == 1
