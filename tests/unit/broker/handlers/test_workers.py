"""Tests for the worker request handlers."""

import pytest

from tests.unit.broker.rig import SESSION, BrokerRig, complete, connect_with_task, fail, release, task, task_id
from tq import limits
from tq.errors import SessionLost
from tq.model.enums import Feature, Outcome
from tq.model.task_spec import Retry
from tq.protocol import messages as m
from tq.store.tables import Table


@pytest.fixture
def rig() -> BrokerRig:
    return BrokerRig()


def test_checkpoint_is_included_in_the_next_grant(rig):
    peer = connect_with_task(rig)
    session = peer.register()
    (grant,) = peer.claim(session, 1)
    assert len(grant) == 7
    items = [[task_id(1), grant[3], 1, b"half"], [task_id(1), grant[3], 1, b"twice"], [task_id(9), 5, 1, b"x"]]
    assert peer.call(m.Checkpoint, session, items).items == [0, 1, [2, None]]
    assert peer.call(m.GetTask, task_id(1)).task["checkpoint_bytes"] == 4
    rig.lose_power()
    rig.start()
    peer = rig.connect()
    assert peer.report(session, release(grant)) == [0]
    (again,) = peer.claim(session, 2)
    assert again[7] == b"half"
    assert peer.call(m.Checkpoint, session, [[task_id(1), grant[3], 9, b"stale"]]).items == [[2, 3]]


def test_step_records_are_included_in_the_next_grant(rig):
    peer = connect_with_task(rig)
    session = peer.register(types=("work", Feature.STEPS))
    (grant,) = peer.claim(session, 1)
    items = [[task_id(1), grant[3], 0, b"one", None, False], [task_id(9), 5, 0, b"x", None, False]]
    reply = peer.call(m.AppendSteps, session, items)
    assert reply.items == [0, [2, None]]
    rig.lose_power()
    rig.start()
    peer = rig.connect()
    assert peer.call(m.AppendSteps, session, items).items == [1, [2, None]]
    assert peer.report(session, release(grant)) == [0]
    (again,) = peer.claim(session, 2)
    assert again[9][1:] == [[[reply.time_ms, b"one"]], None]
    assert peer.call(m.GetSteps, task_id(1)).rows == [[reply.time_ms, b"one"]]
    assert peer.call(m.GetSteps, task_id(9)).rows is None
    peer.report(session, complete(again))
    peer.call(m.PurgeTasks, b"p" * 16, [task_id(1)])
    assert rig.broker.txn.count(Table.HISTORY) == 0


def test_release_does_not_count_as_an_attempt(rig):
    peer = connect_with_task(rig)
    session = peer.register()
    (grant,) = peer.claim(session, 1)
    assert peer.report(session, release(grant)) == [0]
    (again,) = peer.claim(session, 2)
    assert (again[1], again[2]) == (1, 0)
    assert again[3] > grant[3]


def test_retries_go_through_backoff(rig):
    peer = rig.connect()
    session = peer.register()
    peer.submit(task(1, retry=Retry(2, 1_000, 2_000, 60_000, 0)))
    (grant,) = peer.claim(session, 1)
    peer.report(session, fail(grant))
    assert peer.state(task_id(1)) == "scheduled"
    rig.advance_ms(1_100)
    (grant,) = peer.claim(session, 2)
    peer.report(session, fail(grant))
    assert peer.state(task_id(1)) == "dead"


def test_repeated_request_gets_the_same_response(rig):
    peer = connect_with_task(rig)
    session = peer.register()
    peer.register()
    (grant,) = peer.claim(session, 1)
    assert peer.report(session, fail(grant, permanent=True)) == [0]
    assert peer.report(session, fail(grant, permanent=True)) == [1]
    assert peer.report(session, complete(grant))[0][0] == 2
    assert rig.broker.statistics.counters.stale_results == 1
    assert peer.call(m.DeregisterWorker, session)
    assert peer.call(m.DeregisterWorker, session)


def test_unknown_session_can_only_report_to_the_log(rig):
    """For results and checkpoints, the state machine determines the task's outcome."""
    peer = connect_with_task(rig)
    for kind, fields in ((m.Heartbeat, ([],)), (m.Progress, ([],)), (m.ClaimTask, (1, [], 1, 0))):
        with pytest.raises(SessionLost):
            peer.call(kind, SESSION, *fields)
    assert peer.report(SESSION, [task_id(1), 1, 2, None])[0][0] == 2
    assert peer.call(m.Checkpoint, SESSION, [[task_id(1), 1, 1, b"x"]]).items[0][0] == 2


def test_drain_request_survives_a_leader_change(rig):
    peer = connect_with_task(rig)
    session = peer.register()
    other = peer.register(2)
    assert not peer.heartbeat(session).drain
    (name,) = [row["name"] for row in peer.call(m.Workers).workers if row["session"] == session]
    assert peer.call(m.DrainWorker, session.hex()).sessions == [session]
    assert peer.call(m.DrainWorker, "nobody").sessions == []
    assert peer.heartbeat(session).drain
    rig.lose_power()
    rig.start()
    peer = rig.connect()
    assert peer.heartbeat(session).drain
    assert not peer.heartbeat(other).drain
    assert session in peer.call(m.DrainWorker, name).sessions


def test_report_with_many_restarts_is_spread_over_several_entries(rig):
    peer = rig.connect()
    peer.submit(task(1), task(2), task(3))
    session = peer.register(types=("work", *Feature))
    grants = peer.claim(session, 1, 3)
    for n, grant in enumerate(grants, 1):
        peer.call(m.AppendSteps, session, [[task_id(n), grant[3], 0, bytes(limits.SLICE_BYTES_MAX // 2), None, False]])
    items = [[task_id(n), grant[3], int(Outcome.CONTINUE), ["text/plain", b""]] for n, grant in enumerate(grants, 1)]
    index = rig.broker.replica.applied_index
    assert peer.report(session, *items[:2], [task_id(9), 5, *items[0][2:]], items[2]) == [0, 0, [2, None], 0]
    assert rig.broker.replica.applied_index == index + 3
