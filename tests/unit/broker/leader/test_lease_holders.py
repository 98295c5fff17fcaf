"""Tests that cancellations reach the task's worker, and that undelivered grants are released."""

from __future__ import annotations

import pytest

from tests.unit.broker.rig import BrokerRig, cancelled, connect_with_task, lease, task_id
from tq import limits
from tq.protocol import messages as m


@pytest.fixture
def rig() -> BrokerRig:
    return BrokerRig()


def test_cancel_is_pushed_and_repeated(rig):
    worker = rig.connect()
    session = worker.register()
    peer = connect_with_task(rig)
    (grant,) = worker.claim(session, 1)
    assert peer.call(m.CancelTask, [task_id(1)], 2_000).items == [[3, None]]
    assert worker.pushes == [m.CancelRunning(session, [[task_id(1), grant[3], 2_000]])]
    for _ in range(2):
        assert worker.heartbeat(session, lease(grant)).cancel == [[task_id(1), grant[3], 2_000]]
    assert worker.report(session, cancelled(grant)) == [0]
    assert worker.heartbeat(session, lease(grant)).cancel == []
    assert peer.state(task_id(1)) == "cancelled"


def test_cancel_goes_to_the_latest_claim_connection(rig):
    old, new = rig.connect(), rig.connect()
    session = old.register()
    peer = connect_with_task(rig)
    old.claim(session, 1)
    new.claim(session, 2)
    old.close()
    peer.call(m.CancelTask, [task_id(1)], 2_000)
    assert [type(push) for push in new.pushes] == [m.CancelRunning]
    assert old.pushes == []


def test_connection_forgets_ended_sessions(rig):
    peer = connect_with_task(rig)
    before = len(peer.connection.on_close)
    for number in range(1, 20):
        session = peer.register(number, types=("other",))
        peer.claim(session, 1)
        peer.call(m.DeregisterWorker, session)
    assert len(peer.connection.on_close) == before
    assert rig.broker.leadership.lease_holders._connections == {}


def test_cancel_survives_a_restart(rig):
    worker = rig.connect()
    session = worker.register()
    peer = connect_with_task(rig)
    (grant,) = worker.claim(session, 1)
    peer.call(m.CancelTask, [task_id(1)], 10_000)
    rig.lose_power()
    rig.start()
    worker = rig.connect()
    ((id, fence, grace_ms),) = worker.heartbeat(session, lease(grant)).cancel
    assert (id, fence) == (task_id(1), grant[3])
    assert 0 < grace_ms <= 10_000


def test_unreleasable_grant_waits_for_its_lease(rig, monkeypatch):
    peer = connect_with_task(rig)
    session = peer.register()
    (grant,) = peer.claim(session, 1)
    with monkeypatch.context() as patch:
        patch.setattr(limits, "PROPOSER_QUEUE_COMMANDS_MAX", 0)
        rig.broker.leadership.claims.release_undelivered(session, [grant])
    rig.broker.router.is_serving = False
    rig.broker.leadership.claims.release_undelivered(session, [grant])
    rig.broker.router.is_serving = True
    rig.settle()
    assert peer.state(task_id(1)) == "running"
    rig.broker.leadership.claims.release_undelivered(session, [grant])
    rig.settle()
    assert peer.state(task_id(1)) == "pending"
    (again,) = peer.claim(session, 2)
    assert again[3] > grant[3]
    assert (again[1], again[2]) == (1, 0), "no attempt, no crash"
