"""Tests for starting event subscriptions at the right position."""

from typing import Any

import attrs
import pytest

from tests.unit.broker.rig import BrokerRig, connect_with_task, event_counts, task, task_id
from tq.broker.core.principal import UNRESTRICTED
from tq.broker.replica.events import CONNECTION_SUBSCRIPTIONS_MAX
from tq.broker.replica.subscriptions import SubscriptionHandlers
from tq.errors import Backpressure
from tq.model import cbor
from tq.protocol import messages as m


@pytest.fixture
def rig() -> BrokerRig:
    return BrokerRig()


def received(peer, rid):
    peer.rig.settle()
    return [row for push in peer.pushes if push.subscription == rid for row in push.events]


def test_unsubscribe(rig):
    peer = rig.connect()
    rid = peer.ask(m.Subscribe)
    peer.submit(task(1))
    so_far = received(peer, rid)
    assert so_far
    peer.call(m.Unsubscribe, rid)
    peer.submit(task(2))
    assert received(peer, rid) == so_far
    assert len(rig.broker.replica.events) == 0
    peer.call(m.Unsubscribe, 12_345)


def test_reply_precedes_the_replay(rig):
    peer = connect_with_task(rig)
    order = []
    peer.is_reading = False
    rid = peer.ask(m.Subscribe, None, [0, 0])
    rig.settle()
    original = peer.protocol.next_event

    def next_event():
        event = original()
        order.append(type(event).__name__)
        return event

    peer.protocol.next_event = next_event  # type: ignore[method-assign]
    peer.is_reading = True
    peer.take()
    assert order[:2] == ["SubscribeReply", "Event"]
    assert received(peer, rid)


def test_subscriptions_per_connection_are_limited(rig):
    peer = rig.connect()
    for _ in range(CONNECTION_SUBSCRIPTIONS_MAX):
        peer.call(m.Subscribe)
    with pytest.raises(Backpressure):
        peer.call(m.Subscribe)
    assert rig.connect().call(m.Subscribe).complete


@attrs.frozen
class Behind:
    """A fake node and applier whose commit index is ahead of their applied index."""

    applied_index: int
    leader_commit: int
    commit_index: int = 0

    @property
    def commit_queue(self) -> Behind:
        return self


class Listener:
    """A fake connection that records the tasks whose events it receives."""

    unsent_bytes = 0
    principal = UNRESTRICTED

    def __init__(self) -> None:
        self.on_close: dict[object, object] = {}
        self.ids: list[bytes] = []
        self.sent: list[m.Message] = []

    def send(self, message: m.Message) -> None:
        self.sent.append(message)

    def send_events(self, _subscription: int, events: bytes) -> None:
        self.ids += [row[3] for row in cbor.loads(events)]


def test_unreachable_position_is_reported_as_a_gap(rig):
    """The position is from another or a restored cluster. Waiting for it could take years."""
    peer = connect_with_task(rig)
    rid = peer.ask(m.Subscribe, None, [1_000_000, 0])
    rig.advance_ms(2_100)
    assert not peer.reply(rid).complete
    peer.submit(task(2))
    assert [row[3] for row in received(peer, rid)] == [task_id(2)]


def subscriptions_at(rig: BrokerRig, node: Any) -> Any:
    broker = rig.broker
    return SubscriptionHandlers(
        node, node, broker.replica.events, broker.replica.waits, lambda _requester, _rid, respond: respond(False)
    )


def test_lagging_node_replies_when_it_reaches_the_position(rig):
    """The position comes from a node that is further ahead. This node must still send all later events."""
    peer = connect_with_task(rig)
    index = rig.broker.applied_index
    subscriptions = subscriptions_at(rig, Behind(index, index))
    listener = Listener()
    subscriptions.subscribe(listener, m.Subscribe(1, None, [index + 1, 0]))
    assert listener.sent == []
    peer.submit(task(2), task(3))
    assert [type(message) for message in listener.sent] == [m.SubscribeReply]
    assert listener.ids == [task_id(3)], "the subscriber already has the first event of that index"


def test_position_is_kept_if_the_leader_cannot_confirm_that_it_is_unreachable(rig):
    peer = connect_with_task(rig)
    index, listener = rig.broker.applied_index, Listener()
    subscriptions_at(rig, Behind(index, index)).subscribe(listener, m.Subscribe(1, None, [index + 1, 0]))
    rig.advance_ms(2_100)
    assert listener.sent[0].complete
    peer.submit(task(2), task(3))
    assert listener.ids == [task_id(3)]


def test_catch_up_entries_are_not_new_events(rig):
    """A subscriber with a position gets everything after it. One without gets only new events."""
    peer = connect_with_task(rig)
    index = rig.broker.applied_index
    subscriptions = subscriptions_at(rig, Behind(index, index + 2))
    now, then = Listener(), Listener()
    subscriptions.subscribe(now, m.Subscribe(1))
    subscriptions.subscribe(then, m.Subscribe(1, None, [index, 1 << 20]))
    for number in (2, 3, 4):
        peer.submit(task(number))
    assert set(now.ids) == {task_id(4)}
    assert set(then.ids) == {task_id(2), task_id(3), task_id(4)}


def test_queue_events_reach_unfiltered_subscribers(rig):
    peer, all_events, of_one = rig.connect(), rig.connect(), rig.connect()
    all_events.call(m.Subscribe)
    of_one.call(m.Subscribe, task_id(1))
    peer.call(m.SetQueue, b"a" * 16, "mail", {"paused": True, "reason": "deploy"}, "ana")
    rig.settle()
    (push,) = all_events.pushes
    (row,) = push.events
    assert row[2:4] == [17, bytes(16)]
    assert row[5:] == ["mail", "", 0, ["ana", "deploy"]]
    assert of_one.pushes == []
    assert not any(event.startswith("queue") for _, event, _ in event_counts(rig.broker)), (
        "the event is not about a task"
    )
