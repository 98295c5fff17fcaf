"""Tests for publish/subscribe: delivery, buffering between polls, and limits."""

import pytest

from tests.unit.broker.cost import count_bytecodes
from tests.unit.broker.rig import BrokerRig, Peer
from tq import limits
from tq.broker.replica import pubsub
from tq.errors import Backpressure
from tq.protocol import messages as m

SUBSCRIBER, OTHER = b"e" * 16, b"o" * 16


@pytest.fixture
def rig() -> BrokerRig:
    return BrokerRig()


def listen(
    peer: Peer, after: int = 0, wait_ms: int = 30_000, subscriber: bytes = SUBSCRIBER, topics=(("news", None),)
) -> int:
    return peer.ask(m.PollMessages, subscriber, [list(topic) for topic in topics], after, wait_ms)


def received(peer: Peer, rid: int) -> tuple[int, list[str]]:
    reply = peer.reply(rid)
    return reply.last, [data.decode() for _topic, _key, data in reply.messages]


def publish(peer: Peer, *expected_text: str, topic: str = "news", key: str = "") -> int:
    return peer.call(m.Publish, [[topic, key, word.encode()] for word in expected_text]).reached


def test_waiting_poll_gets_a_message_immediately(rig):
    peer, other = rig.connect(), rig.connect()
    rid = listen(peer)
    rig.settle()
    assert rid not in peer.answers
    assert publish(other, "hello") == 1
    assert received(peer, rid) == (1, ["hello"])


def test_publish_without_subscribers(rig):
    assert publish(rig.connect(), "hello") == 0
    assert len(rig.broker.dispatcher.pubsub) == 0


def test_messages_are_buffered_until_acknowledged(rig):
    peer = rig.connect()
    assert received(peer, listen(peer, wait_ms=0)) == (0, [])
    publish(peer, "a", "b")
    assert received(peer, listen(peer)) == (2, ["a", "b"])
    assert received(peer, listen(peer)) == (2, ["a", "b"]), "the previous reply was lost"
    publish(peer, "c")
    assert received(peer, listen(peer, after=2)) == (3, ["c"])


def test_subscription_matches_one_key_or_all(rig):
    peer = rig.connect()
    for subscriber, topics in ((SUBSCRIBER, [("reply", "me")]), (OTHER, [("reply", None), ("news", None)])):
        peer.reply(listen(peer, wait_ms=0, subscriber=subscriber, topics=topics))
    assert publish(peer, "for me", topic="reply", key="me") == 2
    assert publish(peer, "for you", topic="reply", key="you") == 1
    assert received(peer, listen(peer, topics=[("reply", "me")])) == (1, ["for me"])
    assert received(peer, listen(peer, subscriber=OTHER, topics=[("reply", None), ("news", None)])) == (
        2,
        ["for me", "for you"],
    )


def test_topics_can_change(rig):
    peer = rig.connect()
    peer.reply(listen(peer, wait_ms=0))
    publish(peer, "a")
    assert received(peer, listen(peer, topics=[("news", None), ("more", None)])) == (1, ["a"])
    publish(peer, "b", topic="more")
    assert received(peer, listen(peer, after=1, topics=[("news", None), ("more", None)])) == (2, ["b"])


def test_latest_poll_supersedes_earlier_ones(rig):
    peer = rig.connect()
    first = listen(peer)
    second = listen(peer)
    assert received(peer, first) == (0, [])
    publish(peer, "a")
    assert received(peer, second) == (1, ["a"])


def test_poll_without_topics_unsubscribes(rig):
    peer = rig.connect()
    waiting = listen(peer)
    assert received(peer, listen(peer, topics=[])) == (0, [])
    assert received(peer, waiting) == (0, [])
    assert len(rig.broker.dispatcher.pubsub) == 0


def test_idle_subscriber_is_removed(rig):
    peer = rig.connect()
    rid = listen(peer, wait_ms=1_000)
    rig.advance_ms(1_100)
    assert received(peer, rid) == (0, [])
    rig.advance_ms(limits.PUBSUB_SUBSCRIBER_KEEP_MS - 1_000)
    assert len(rig.broker.dispatcher.pubsub) == 1
    rig.advance_ms(2_000)
    assert len(rig.broker.dispatcher.pubsub) == 0


def test_subscriber_survives_a_lost_connection(rig):
    peer, other = rig.connect(), rig.connect()
    listen(peer)
    rig.settle()
    peer.close()
    rig.settle()
    assert publish(other, "a") == 1
    assert received(other, listen(other)) == (1, ["a"])


def test_full_buffer_drops_the_oldest_messages(rig):
    peer = rig.connect()
    peer.reply(listen(peer, wait_ms=0))
    large = "x" * (limits.PUBSUB_MESSAGE_BYTES_MAX - 1)
    for last in "abc":
        publish(peer, large + last)
    last, expected_text = received(peer, listen(peer))
    assert (last, [word[-1] for word in expected_text]) == (3, ["c"]), (
        "each reply has at least one message, and gaps are detectable"
    )


def test_subscriber_registers_with_a_new_leader(rig):
    peer = rig.connect()
    rid = listen(peer, after=7)
    rig.settle()
    rig.broker.on_role(False)
    assert received(peer, rid) == (7, [])
    assert len(rig.broker.dispatcher.pubsub) == 0


def many_messages(count: int) -> list[list[object]]:
    return [["news", "", b"%d" % n] for n in range(count)]


@pytest.mark.slow
def test_large_fanout_blocks_no_client(rig):
    hosts = [rig.connect() for _ in range(4)]
    for n in range(600):
        listen(hosts[n % 4], subscriber=b"%016d" % n)
    publisher, other = rig.connect(), rig.connect()
    rid = publisher.ask(m.Publish, many_messages(300))
    publisher.serve()
    waiting, costs = other.ask(m.Ping), []
    other.serve()
    while rid not in publisher.answers:
        assert waiting not in other.answers or costs
        costs.append(count_bytecodes(rig.passes.run_once))
        for peer in (*hosts, publisher, other):
            peer.connection.flush()
            peer.take()
    assert waiting in other.answers
    assert publisher.answers[rid].reached == 600 * 300
    assert len(costs) > 3
    assert max(costs) < sum(costs) / 2


def test_publisher_order_is_kept_without_blocking_others(rig, monkeypatch):
    monkeypatch.setattr(pubsub, "CHUNK_BYTES", 1)
    host, publisher, other = (rig.connect() for _ in range(3))
    for n in range(20):
        host.reply(listen(host, subscriber=b"%016d" % n, wait_ms=0))
    first, second = publisher.ask(m.Publish, many_messages(2)), publisher.ask(m.Publish, [["news", "", b"last"]])
    publisher.serve()
    third = other.ask(m.Publish, [["other news", "", b""]])
    other.serve()
    other.connection.flush()
    other.take()
    assert third in other.answers
    assert not publisher.answers.keys() & {first, second}
    publisher.close()  # Publishing continues for the subscribers.
    rig.settle()
    for n in range(20):
        assert received(host, listen(host, subscriber=b"%016d" % n)) == (3, ["0", "1", "last"])


def test_publish_backlog_is_limited(rig, monkeypatch):
    monkeypatch.setattr(pubsub, "CHUNK_BYTES", 1)
    monkeypatch.setattr(limits, "PUBSUB_TOTAL_BYTES_MAX", 10_000)
    host, publisher = rig.connect(), rig.connect()
    for n in range(20):
        host.reply(listen(host, subscriber=b"%016d" % n, wait_ms=0))
    rids = [publisher.ask(m.Publish, many_messages(30)) for _ in range(2)]
    assert isinstance(publisher.error(rids[1]), Backpressure)
    assert publisher.reply(rids[0]).reached == 600
    assert publish(publisher, "again") == 20


def test_least_recently_polling_subscriber_loses_messages_first(rig, monkeypatch):
    monkeypatch.setattr(limits, "PUBSUB_TOTAL_BYTES_MAX", 10 * limits.PUBSUB_MESSAGE_OVERHEAD_BYTES)
    lazy, eager = rig.connect(), rig.connect()
    lazy.reply(listen(lazy, wait_ms=0))
    eager.reply(listen(eager, subscriber=OTHER, topics=[("more", None)], wait_ms=0))
    publish(eager, *"12345678")
    publish(eager, "a", "b", topic="more")
    assert received(eager, listen(eager, subscriber=OTHER, topics=[("more", None)])) == (2, ["a", "b"])
    last, expected_text = received(lazy, listen(lazy))
    assert (last, expected_text[-1]) == (8, "8")
    assert len(expected_text) < 8
