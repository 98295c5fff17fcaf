"""Tests that large responses are computed in chunks, without blocking other clients."""

import pytest

from tests.unit.broker.cost import count_bytecodes
from tests.unit.broker.rig import BrokerRig, task, task_id
from tq import limits
from tq.broker.core import chunked_replies
from tq.broker.handlers import admin
from tq.errors import Backpressure, PayloadTooLarge
from tq.protocol import messages as m
from tq.protocol.codec import encode
from tq.statemachine.views import queries


@pytest.fixture
def rig() -> BrokerRig:
    return BrokerRig()


def many_queues(rig, count=600):
    client = rig.connect()
    for start in range(0, count, 200):
        client.submit(*[task(n, queue=f"queue-{n:04}") for n in range(start, start + 200)])
    return client


@pytest.mark.parametrize("kind", [m.Queues, m.Workers, m.Stats])
def test_large_response_spans_several_turns(rig, kind):
    client = many_queues(rig)
    for number in range(300):
        client.register(number + 1, types=tuple(f"type-{n}" for n in range(20)))
    other = rig.connect()
    rid = client.ask(kind)
    waiting = other.ask(m.Ping)
    costs, answered = [], None
    client.serve()
    other.serve()
    while rid not in client.answers:
        costs.append(count_bytecodes(rig.passes.run_once))
        for peer in (client, other):
            peer.connection.flush()
            peer.take()
        if waiting in other.answers and answered is None:
            answered = len(costs)
    assert answered == 1
    assert len(costs) >= 3
    assert max(costs) < sum(costs) / 2 or kind is m.Stats


def test_chunked_response_is_complete(rig):
    client = many_queues(rig)
    broker = rig.broker
    rows = [row for page in queries.queue_pages(broker.txn, broker.replica.log_time.now_ms()) for _number, row in page]
    assert client.call(m.Queues).queues == sorted(rows, key=lambda row: row["name"])
    stats = client.call(m.Stats).stats
    assert stats["events"] == [[f"queue-{n:04}", "created", 1] for n in range(600)]
    assert stats["tasks"]["pending"] == 600


def test_oversized_response_suggests_an_alternative(rig, monkeypatch):
    client = many_queues(rig)
    monkeypatch.setattr("tq.broker.core.connection.REPLY_OVERHEAD_BYTES", (16 << 20) - 10_000)
    with pytest.raises(PayloadTooLarge, match=r"600 queues.*/metrics"):
        client.call(m.Queues)
    assert client.call(m.Ping).index


def test_large_worker_description_hides_no_other_worker(rig, monkeypatch):
    monkeypatch.setattr(admin, "WORKERS_REPLY_BYTES", 3 * 1_000)
    peer = rig.connect()
    peer.register(1)
    peer.register(2, types=tuple(f"type-{n}" for n in range(500)))
    peer.call(
        m.RegisterWorker,
        b"talks a lot".ljust(16),
        "x",
        ["work"],
        ["default"],
        {f"chapter {n}": "x" * 1_000 for n in range(5)},
    )
    plain, many, talks = peer.call(m.Workers).workers
    assert "left_out" not in plain
    assert (len(many["types"]), many["left_out"]) == (10, {"types": 490})
    assert (talks["info"], talks["types"]) == ({}, ["work"])


def test_long_responses_are_limited_and_end_with_their_connection(rig, monkeypatch):
    many_queues(rig)
    monkeypatch.setattr(chunked_replies, "REPLIES_MAX", 2)
    peers = [rig.connect() for _ in range(3)]
    rids = [peer.ask(m.Stats) for peer in peers]
    for peer in peers:
        peer.serve()
    assert len(rig.broker.replica.chunked_replies) == 2
    with pytest.raises(Backpressure):
        peers[2].reply(rids[2])
    rid = peers[0].ask(m.Stats)
    peers[0].serve()
    peers[0].close()
    rig.settle()
    assert len(rig.broker.replica.chunked_replies) == 0
    assert rid not in peers[0].answers


def test_slow_reader_is_paused_but_not_disconnected(rig, monkeypatch):
    """Its responses together exceed the limit on unread output."""
    client = many_queues(rig)
    size = len(encode(client.call(m.Queues)))
    monkeypatch.setattr(chunked_replies, "IMMEDIATE_CHUNKS", 0)
    monkeypatch.setattr(chunked_replies, "READ_PAUSE_BYTES", size)
    monkeypatch.setattr(limits, "CONNECTION_OUT_BYTES_MAX", 3 * size)
    client.socket.room = size // 2
    client.is_reading = False
    rids = [client.ask(m.Queues) for _ in range(10)]
    rig.advance_ms(1_000)
    assert not client.is_closed
    client.is_reading = True
    rig.advance_ms(1_000)
    assert all(len(client.reply(rid).queues) == 600 for rid in rids)


def test_responses_to_one_event_are_spread_over_turns(rig):
    peer, built = rig.connect(), []

    def endless():
        while True:
            built.append(1)
            yield

    for n in range(100):
        rig.broker.replica.chunked_replies.reply(peer.connection, n, endless(), skip_limit=True)
    assert len(built) == 12, "each started job runs three chunks"
    assert len(rig.broker.replica.chunked_replies) == 100, "more than the limit on long responses"


def lazy_reader(rig):
    """Return a client that has requested 1.5 MB and reads none of it."""
    peer = rig.connect(room=10_000)
    peer.is_reading = False
    return peer, peer.ask(m.GetTask, task_id(1))


def test_unread_large_responses_are_limited_in_total(monkeypatch):
    monkeypatch.setattr(limits, "UNREAD_BYTES_MAX", 4 * limits.MIB)
    rig = BrokerRig()
    peer = rig.connect()
    peer.submit(task(1, payload=bytes(1_500_000)), task(2))
    lazy = [lazy_reader(rig) for _ in range(10)]
    rig.settle()
    held = [peer.connection.unsent_bytes for peer, _rid in lazy]
    assert sum(held) < 4 * limits.MIB + 1_600_000
    assert len(peer.get(task_id(2))["payload"]) == 1, "small responses do not wait"
    rid = peer.ask(m.GetTask, task_id(1))
    rig.settle()
    assert rid not in peer.answers
    rig.advance_ms(5 * chunked_replies.STALLED_READER_MS)
    assert len(peer.reply(rid).task["payload"]) == 1_500_000
    assert any(peer.is_closed for peer, _rid in lazy)


def test_slow_reader_stays_connected(monkeypatch):
    monkeypatch.setattr(limits, "UNREAD_BYTES_MAX", 3 * limits.MIB)
    rig = BrokerRig()
    rig.connect().submit(task(1, payload=bytes(1_500_000)))
    slow = [lazy_reader(rig) for _ in range(6)]
    for _ in range(60):
        for peer, _rid in slow:
            peer.socket.room += 100_000  # One second of a slow link.
            peer.connection.flush()
        rig.advance_ms(1_000)
    for peer, rid in slow:
        peer.is_reading = True
        assert len(peer.reply(rid).task["payload"]) == 1_500_000
