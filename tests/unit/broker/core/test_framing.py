"""Tests that one connection's buffered requests cannot monopolize the event loop."""

from tests.unit.broker.rig import BrokerRig
from tq.broker.cluster.relay import REQUEST
from tq.broker.core import framing
from tq.model import cbor
from tq.protocol import messages as m
from tq.protocol.codec import encode
from tq.protocol.frames import FrameReader
from tq.raft.transport.frames import CHANNEL_FORWARD


def test_buffered_requests_are_handled_in_time_slices():
    """Each request takes 3 ms, and a time slice is 10 ms."""
    rig = BrokerRig()
    peer = rig.connect()
    connection, now_ms = peer.connection, 0

    def now_s() -> float:
        nonlocal now_ms
        now_ms += 3
        return now_ms / 1000

    connection.now_s = now_s
    rids = [peer.ask(m.ListTasks, {}) for _ in range(20)]
    data = connection._sink.recv(1 << 20)
    is_open, answered = framing.receive_data(rig.broker, connection, data), []
    while True:
        peer.take()
        answered.append(len(peer.answers.keys() & set(rids)))
        if not connection.has_buffered_requests:
            break
        is_open = framing.handle_buffered_requests(rig.broker, connection)
    assert is_open
    assert answered == [5, 10, 15, 20, 20]


async def test_driver_resumes_buffered_requests(monkeypatch):
    from tests.unit.broker.server.listener import running

    monkeypatch.setattr(framing, "TURN_S", 0.0)
    async with running() as run:
        client = await run.connect()
        rids = [await client.send(m.Ping) for _ in range(50)]
        for rid in rids:
            await client.answer(rid)


def test_relayed_clients_share_one_time_slice(monkeypatch):
    """Each request takes 3 ms."""
    rig, sent = BrokerRig(), []
    broker = rig.broker
    monkeypatch.setattr(broker.remote_nodes.relay, "_send", lambda _peer, data: sent.append(data) or True)
    ask = broker.handle_request

    def slowly(requester, message):
        rig.clock.advance_ms(3)
        ask(requester, message)

    monkeypatch.setattr(broker, "handle_request", slowly)
    for rid in range(20):
        requests = encode(m.ListTasks(rid, {}, linearizable=True))
        broker.on_peer_message("n2", CHANNEL_FORWARD, cbor.dumps([REQUEST, bytes([rid % 2]), requests]))
    assert broker.statistics.counters.requests == 4
    broker.before_turn()
    assert 4 < broker.statistics.counters.requests < 12
    for _ in range(5):
        broker.before_turn()
    assert broker.statistics.counters.requests == 20
    rig.settle()
    replies = FrameReader(1 << 20)
    replies.receive(b"".join(cbor.loads(data)[2] for data in sent))
    assert sum(1 for _ in iter(replies.next_frame, None)) == 20
