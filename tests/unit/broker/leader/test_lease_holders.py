"""Tests that cancellations reach the task's worker, and that undelivered grants are released."""

import pytest

from tests.unit.broker.rig import BrokerRig, cancelled, connect_with_task, lease, task, task_id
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


def close_before_the_grant(rig, worker, session):
    worker.send_claim(session, 1, wait_ms=20_000)
    rig.settle()
    worker.socket.is_broken = True
    rig.peers.remove(worker)
    rig.connect().submit(task(1, expires_in_ms=500))


def close_with_the_claim_in_flight(rig, worker, session):
    rig.connect().submit(task(1, expires_in_ms=500))
    worker.send_claim(session, 1)
    rig.broker.run_batch(lambda: (worker.serve(), worker.connection.close()))


def abandon_the_reply(rig, worker, session):
    rig.connect().submit(task(1, expires_in_ms=500))
    worker.reply(rid := worker.send_claim(session, 1))
    worker.call(m.GiveUp, rid, [session, 1])


@pytest.mark.parametrize("lose_grant", [close_before_the_grant, close_with_the_claim_in_flight, abandon_the_reply])
def test_undelivered_task_still_expires(rig, lose_grant):
    worker, peer = rig.connect(), rig.connect()
    lose_grant(rig, worker, worker.register())
    rig.settle()
    assert peer.get(task_id(1))["fence"], "it was granted"
    assert peer.state(task_id(1)) == "pending"
    rig.advance_ms(1_000)
    assert peer.state(task_id(1)) == "expired"


def test_task_that_another_connection_has_delivered_no_longer_expires(rig):
    """It may be half done, so it must run again."""
    stuck, worker = rig.connect(room=1_000), rig.connect()
    session = worker.register()
    worker.submit(task(1, payload=bytes(10_000), expires_in_ms=500))
    stuck.is_reading = False
    stuck.send_claim(session, 1)
    rig.settle()
    assert len(worker.claim(session, 1)) == 1
    stuck.connection.close()
    rig.advance_ms(1_000)
    assert worker.state(task_id(1)) == "pending"
