"""WAIT_TASKS: which tasks it reports, in which order, and how long the node keeps their IDs."""

import pytest

from tests.unit.broker.rig import BrokerRig, complete, task, task_id
from tq import limits
from tq.broker.handlers.watches import PARKED_MS
from tq.errors import Backpressure
from tq.protocol import messages as m


@pytest.fixture
def rig():
    return BrokerRig()


@pytest.fixture
def peer(rig):
    peer = rig.connect()
    peer.submit(*map(task, range(1, 6)))
    return peer


def ids(*numbers):
    return [task_id(number) for number in numbers]


def cancel(rig, peer, *numbers):
    for number in numbers:
        rig.advance_ms(1)
        peer.call(m.CancelTask, ids(number), 0)


def reported(reply):
    return [(id, view and view["state"]) for id, view in reply.tasks]


def is_watched(rig, number):
    return rig.broker.replica.waits.is_awaited(task_id(number))


def test_finished_tasks_come_in_the_order_of_their_end_after_missing_ones(rig, peer):
    cancel(rig, peer, 3, 1)
    reply = peer.call(m.WaitTasks, ids(1, 2, 3, 9), 30_000)
    assert reported(reply) == [(task_id(9), None), (task_id(3), "cancelled"), (task_id(1), "cancelled")]
    assert not is_watched(rig, 2)


def test_wait_ends_with_all_tasks_of_the_first_entry_or_at_its_timeout(rig, peer):
    first, other = peer.ask(m.WaitTasks, ids(1, 2, 3), 30_000), peer.ask(m.WaitTasks, ids(4), 1_000)
    rig.settle()
    assert not peer.has_reply(first)
    peer.call(m.CancelTask, ids(2, 3), 0)
    assert [id for id, _view in peer.reply(first).tasks] == ids(2, 3)
    rig.advance_ms(1_000)
    assert peer.reply(other).tasks == []
    assert len(rig.broker.replica.waits) == 0


def test_kept_watch_reports_each_task_once_without_its_id_being_sent_again(rig, peer):
    first = peer.call(m.WaitTasks, ids(1, 2, 3), 0, keep=True)
    cancel(rig, peer, 2, 1)
    second = peer.call(m.WaitTasks, [], 0, limit=1, keep=True, continues=first.rid)
    third = peer.call(m.WaitTasks, [], 0, keep=True, continues=second.rid)
    assert [([id for id, _view in reply.tasks], reply.has_more) for reply in (first, second, third)] == [
        ([], False),
        (ids(2), True),
        (ids(1), False),
    ]
    assert peer.call(m.WaitTasks, [], 0, continues=second.rid).is_lost


def test_retried_task_is_awaited_again(rig, peer):
    first = peer.call(m.WaitTasks, ids(1), 0, keep=True)
    cancel(rig, peer, 1)
    peer.call(m.RetryTasks, b"o" * 16, ids(1), None, None, 0)
    second = peer.call(m.WaitTasks, [], 0, keep=True, continues=first.rid)
    assert second.tasks == []
    cancel(rig, peer, 1)
    assert reported(peer.call(m.WaitTasks, [], 0, continues=second.rid)) == [(task_id(1), "cancelled")]


@pytest.mark.parametrize("cause", ["expiry", "snapshot", "eviction"])
def test_dropped_watch_is_reported_as_lost(rig, peer, monkeypatch, cause):
    monkeypatch.setattr(limits, "WATCHES_MAX", 1)
    first = peer.call(m.WaitTasks, ids(1), 0, keep=True)
    if cause == "expiry":
        rig.advance_ms(PARKED_MS)
    elif cause == "snapshot":
        rig.broker.replica.waits.on_state_replaced(rig.broker.applied_index)
    else:
        peer.call(m.WaitTasks, ids(2), 0)
    assert not is_watched(rig, 1)
    assert peer.call(m.WaitTasks, [], 0, continues=first.rid).is_lost


def test_watch_belongs_to_its_connection(rig, peer):
    first = peer.call(m.WaitTasks, ids(1), 0, keep=True)
    assert rig.connect().call(m.WaitTasks, [], 0, continues=first.rid).is_lost
    waiting = peer.ask(m.WaitTasks, ids(2), 30_000)
    peer.call(m.GiveUp, waiting, None)
    assert (is_watched(rig, 1), is_watched(rig, 2)) == (True, False)
    peer.close()
    rig.settle()
    assert not is_watched(rig, 1)


@pytest.mark.parametrize("limit", ["WATCHES_MAX", "WATCHED_TASKS_MAX"])
def test_limits_reject_a_watch_until_another_has_ended(rig, peer, monkeypatch, limit):
    monkeypatch.setattr(limits, limit, 1)
    peer.ask(m.WaitTasks, ids(1), 30_000)
    with pytest.raises(Backpressure):
        peer.call(m.WaitTasks, ids(2), 0)
    cancel(rig, peer, 1)
    assert peer.call(m.WaitTasks, ids(2), 0).tasks == []


def test_reply_is_limited_in_bytes(rig, peer):
    session, half = peer.register(), limits.WATCH_REPLY_BYTES_MAX // 2
    for grant, size in zip(peer.claim(session, 1, 4), [half, half, 1, 3 * half], strict=True):
        peer.report(session, complete(grant, bytes(size)))
    replies = [peer.call(m.WaitTasks, ids(1, 2, 3, 4), 0)]
    while replies[-1].has_more:
        replies.append(peer.call(m.WaitTasks, [], 0, continues=replies[-1].rid))
    sizes = [[view and len(view["result"]) for _id, view in reply.tasks] for reply in replies]
    assert sizes == [[half, half], [1], [None]]
