"""Who hears of events, and from where on."""

from __future__ import annotations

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
def world() -> BrokerRig:
    return BrokerRig()


def heard(peer, rid):
    peer.rig.settle()
    return [row for push in peer.pushes if push.subscription == rid for row in push.events]


def test_unsubscribe(world):
    peer = world.connect()
    rid = peer.ask(m.Subscribe)
    peer.submit(task(1))
    so_far = heard(peer, rid)
    assert so_far
    peer.call(m.Unsubscribe, rid)
    peer.submit(task(2))
    assert heard(peer, rid) == so_far
    assert len(world.broker.replica.events) == 0
    peer.call(m.Unsubscribe, 12_345)


def test_the_reply_comes_before_the_replay(world):
    peer = connect_with_task(world)
    order = []
    peer.reads = False
    rid = peer.ask(m.Subscribe, None, [0, 0])
    world.settle()
    original = peer.protocol.next_event

    def next_event():
        event = original()
        order.append(type(event).__name__)
        return event

    peer.protocol.next_event = next_event  # type: ignore[method-assign]
    peer.reads = True
    peer.take()
    assert order[:2] == ["SubscribeReply", "Event"]
    assert heard(peer, rid)


def test_subscriptions_of_a_connection_are_bounded(world):
    peer = world.connect()
    for _ in range(CONNECTION_SUBSCRIPTIONS_MAX):
        peer.call(m.Subscribe)
    with pytest.raises(Backpressure):
        peer.call(m.Subscribe)
    assert world.connect().call(m.Subscribe).complete


@attrs.frozen
class Behind:
    """A node that has heard of more than it has applied; and its applier."""

    applied_index: int
    leader_commit: int
    commit_index: int = 0

    @property
    def commit_queue(self) -> Behind:
        return self


class Listener:
    """As a connection: whose events it is sent."""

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


def test_a_place_that_the_log_never_reaches_is_a_gap(world):
    """It is of another cluster, or of one that began anew. Who waited for it would hear nothing for years."""
    peer = connect_with_task(world)
    rid = peer.ask(m.Subscribe, None, [1_000_000, 0])
    world.advance_ms(2_100)
    assert not peer.reply(rid).complete
    peer.submit(task(2))
    assert [row[3] for row in heard(peer, rid)] == [task_id(2)]


def subscriptions_at(world: BrokerRig, node: Any) -> Any:
    broker = world.broker
    return SubscriptionHandlers(node, node, broker.replica.events, broker.replica.waits, broker.router)


def test_a_node_that_is_behind_a_place_answers_when_it_is_there(world):
    """The place was read at a node that is further: the events between come from this one as well."""
    peer = connect_with_task(world)
    index = world.broker.applied_index
    subscriptions = subscriptions_at(world, Behind(index, index))
    listener = Listener()
    subscriptions.subscribe(listener, m.Subscribe(1, None, [index + 1, 0]))
    assert listener.sent == []
    peer.submit(task(2), task(3))
    assert [type(message) for message in listener.sent] == [m.SubscribeReply]
    assert listener.ids == [task_id(3)], "it has had the first event of that index"


def test_what_a_node_catches_up_with_is_not_news(world):
    """Who names a place hears all from there on; who names none, only what is new."""
    peer = connect_with_task(world)
    index = world.broker.applied_index
    subscriptions = subscriptions_at(world, Behind(index, index + 2))
    now, then = Listener(), Listener()
    subscriptions.subscribe(now, m.Subscribe(1))
    subscriptions.subscribe(then, m.Subscribe(1, None, [index, 1 << 20]))
    for number in (2, 3, 4):
        peer.submit(task(number))
    assert set(now.ids) == {task_id(4)}
    assert set(then.ids) == {task_id(2), task_id(3), task_id(4)}


def test_events_of_a_queue_reach_who_listens_to_all(world):
    peer, all_of_it, of_one = world.connect(), world.connect(), world.connect()
    all_of_it.call(m.Subscribe)
    of_one.call(m.Subscribe, task_id(1))
    peer.call(m.SetQueue, b"a" * 16, "mail", {"paused": True, "reason": "deploy"}, "ana")
    world.settle()
    (push,) = all_of_it.pushes
    (row,) = push.events
    assert row[2:4] == [17, bytes(16)]
    assert row[5:] == ["mail", "", 0, ["ana", "deploy"]]
    assert of_one.pushes == []
    assert not any(event.startswith("queue") for _, event, _ in event_counts(world.broker)), "no task was concerned"
