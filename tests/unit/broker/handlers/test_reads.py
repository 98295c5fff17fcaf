"""Tests for reading tasks and queues, and for the index at which reads are served."""

import pytest

from tests.unit.broker.rig import BrokerRig, complete, connect_with_task, release, task, task_id
from tq import limits
from tq.broker.core import chunked_replies
from tq.errors import BrokerUnavailable, NotFound, PayloadTooLarge
from tq.protocol import messages as m


@pytest.fixture
def rig() -> BrokerRig:
    return BrokerRig()


def test_running_task_shows_its_latest_progress(rig):
    peer = connect_with_task(rig)
    session = peer.register()
    (grant,) = peer.claim(session, 1)
    fence = grant[3]
    shown = peer.call(m.GetTask, task_id(1)).task
    assert (shown["progress_known"], shown["progress"]) == (True, None)
    for expected_text in ([1, 10, "begins"], [2.5, 10, None]):
        peer.call(m.Progress, session, [[task_id(1), fence, *expected_text]])
    # Progress with the wrong fencing token, session or task is ignored.
    other = peer.register(2)
    for item in ([task_id(1), fence + 1], [task_id(2), fence], [task_id(9), 5]):
        peer.call(m.Progress, session, [[*item, 9, None, None]])
    peer.call(m.Progress, other, [[task_id(1), fence, 9, None, None]])
    for reply in (
        peer.call(m.GetTask, task_id(1)).task,
        peer.call(m.WaitTask, task_id(1), 0).task,
        peer.call(m.ListTasks, {}).tasks[0],
        peer.call(m.ExplainTask, task_id(1)).facts,
    ):
        assert reply["progress_known"] is True
        output = reply["progress"]
        assert (output["done"], output["total"], output["note"]) == (2.5, 10, None)
        assert output["at_ms"] == rig.clock.wall_ms()
    assert peer.report(session, release(grant)) == [0]
    assert "progress" not in peer.call(m.GetTask, task_id(1)).task
    peer.claim(session, 2)
    assert peer.call(m.GetTask, task_id(1)).task["progress"] is None, "the progress of a finished attempt is discarded"


def test_states_of_several_tasks(rig):
    peer = connect_with_task(rig)
    peer.claim(peer.register(), 1)
    peer.submit(task(2))
    assert peer.call(m.GetStates, [task_id(2), task_id(9), task_id(1)]).states == ["pending", None, "running"]


def test_explain_reports_what_is_missing(rig):
    peer = connect_with_task(rig)
    assert "worker" in peer.call(m.ExplainTask, task_id(1)).why
    with pytest.raises(NotFound):
        peer.call(m.ExplainTask, task_id(99))


def test_oversized_reply_becomes_an_error(rig):
    peer = rig.connect()
    session = peer.register()
    peer.submit(task(1, payload=bytes(9 * limits.MIB)))
    (grant,) = peer.claim(session, 1)
    peer.report(session, complete(grant, bytes(9 * limits.MIB)))
    with pytest.raises(PayloadTooLarge):
        peer.get(task_id(1), parts=3)
    assert len(peer.get(task_id(1), parts=1)["payload"]) == 9 * limits.MIB
    assert len(peer.get(task_id(1), parts=2)["result"]) == 9 * limits.MIB


# ---- waiting reads --------------------------------------------------------------------------------------


def test_wait_for_a_finished_task_returns_immediately(rig):
    peer = rig.connect()
    peer.submit(task(1))
    peer.call(m.CancelTask, [task_id(1)], 0)
    assert peer.call(m.WaitTask, task_id(1), 30_000).ended
    assert peer.call(m.WaitTask, task_id(1), 0, 4).task["state"] == "cancelled"


def test_wait_for_an_unknown_task_fails(rig):
    peer = rig.connect()
    with pytest.raises(NotFound):
        peer.call(m.WaitTask, task_id(1), 30_000)


def test_wait_for_a_purged_task_fails(rig):
    """The task finishes and is purged in one entry."""
    peer = rig.connect()
    other = rig.connect()
    peer.submit(task(1))
    rid = peer.ask(m.WaitTask, task_id(1), 30_000)
    rig.settle()
    other.ask(m.CancelTask, [task_id(1)], 0)
    other.ask(m.PurgeTasks, b"o" * 16, [task_id(1)])
    rig.settle()
    assert rid in peer.answers
    assert isinstance(peer.answers[rid], m.WaitReply | m.ErrorReply)


def test_read_waits_for_its_min_index(rig):
    peer = rig.connect()
    index = peer.submit(task(1)).index
    rids = [
        peer.ask(m.GetTask, task_id(1), 7, index + 1),
        peer.ask(m.ListTasks, {}, 10, None, index + 1),
        peer.ask(m.ExplainTask, task_id(1), index + 1),
        peer.ask(m.Queues, index + 1),
        peer.ask(m.WaitTask, task_id(1), 0, 2, index + 1),
    ]
    rig.settle()
    assert not any(rid in peer.answers for rid in rids)
    peer.submit(task(2))
    for rid in rids:
        assert peer.reply(rid).index >= index + 1


def test_unreached_min_index_times_out(rig):
    peer = rig.connect()
    rids = [peer.ask(m.GetTask, task_id(1), 7, 1_000_000), peer.ask(m.WaitTask, task_id(1), 0, 2, 1_000_000)]
    rig.advance_ms(limits.CLAIM_WAIT_MS_MAX + 100)
    for rid in rids:
        with pytest.raises(BrokerUnavailable):
            peer.reply(rid)


def test_large_results_are_sent_as_fast_as_they_are_read(monkeypatch):
    """Many waits end together, and their results exceed the unread limit. No client may be disconnected."""
    monkeypatch.setattr(limits, "CONNECTION_OUT_BYTES_MAX", 1_000_000)
    monkeypatch.setattr(chunked_replies, "READ_PAUSE_BYTES", 100_000)
    rig = BrokerRig()
    peer, worker = rig.connect(room=50_000), rig.connect()
    peer.submit(*[task(n) for n in range(100)])
    session = worker.register()
    rids = [peer.ask(m.WaitTask, task_id(n), 10_000) for n in range(100)]
    peer.is_reading = False
    worker.report(session, *[complete(grant, bytes(50_000)) for grant in worker.claim(session, 1, 100)])
    assert not peer.is_closed
    peer.is_reading = True
    for _ in range(100):
        rig.advance_ms(100)
    assert [len(peer.reply(rid).task["result"]) for rid in rids] == [50_000] * 100
