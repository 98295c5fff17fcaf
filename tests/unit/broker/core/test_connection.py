"""Tests for a connection's output buffer and its cleanup."""

from typing import Any

import pytest

from tests.unit.broker.rig import BrokerRig, id_of, task, task_id
from tq import limits
from tq.broker.core import framing
from tq.broker.core.connection import Connection
from tq.errors import PayloadTooLarge, from_wire
from tq.protocol import messages as m
from tq.protocol.connection import NEED_DATA, ClientConnection
from tq.sim.client import SimSocket

SESSION = b"s" * 16
GRANT = [task(1), 1, 0, 11, 3_000, None, None]


class Rig:
    """A connection without a broker, after HELLO."""

    def __init__(self, room: int = 1 << 20) -> None:
        self.socket = SimSocket()
        self.dirty: Any = {}
        self.returned: list[tuple[bytes, list[Any]]] = []
        self.connection = Connection(
            self.socket, "peer", self.dirty, lambda session, grants: self.returned.append((session, grants))
        )
        self.client = ClientConnection()
        self.rid = 0
        self.request(m.Hello, 1, 1, "rig")
        self.connection.send(m.HelloReply(1, 1, [], {}, 0, bytes(16), "n1", None, "tq", 0))
        self.flush()
        self.read()
        self.socket.room = room

    def request(self, kind: type[m.Message], *fields: Any) -> int:
        self.rid += 1
        self.connection.protocol.receive_data(self.client.send(kind(self.rid, *fields)))
        assert self.connection.protocol.next_event() is not NEED_DATA
        return self.rid

    def flush(self) -> None:
        self.connection.flush()

    def read(self, count: int | None = None) -> list[Any]:
        """Let the client read ``count`` bytes from the kernel's buffer."""
        data = bytes(self.socket.to_client[:count])
        del self.socket.to_client[:count]
        if data:
            self.client.receive_data(data)
        actual = []
        while (event := self.client.next_event()) is not NEED_DATA:
            actual.append(event)
        return actual


def claim(rig):
    return rig.request(m.ClaimTask, SESSION, 1, [], 1, 0)


def test_nothing_is_written_before_flush():
    rig = Rig()
    rids = [rig.request(m.Ping) for _ in range(3)]
    for rid in rids:
        rig.connection.send(m.PingReply(rid, 5))
    assert not rig.socket.to_client
    assert rig.connection in rig.dirty
    rig.flush()
    assert [reply.rid for reply in rig.read()] == rids
    assert rig.connection.unsent_bytes == 0


def test_unwritten_output_stays_in_order():
    rig = Rig(room=100)
    waits = []
    rig.connection.on_write_blocked = waits.append
    rids = [rig.request(m.GetTask, task_id(1)) for _ in range(5)]
    for rid in rids:
        rig.connection.send(m.GetReply(rid, 5, {"payload": b"p" * 70}))
    rig.flush()
    assert waits == [rig.connection]
    received = []
    while rig.connection.unsent_bytes or rig.socket.to_client:
        received += rig.read(33)
        rig.flush()
    assert [reply.rid for reply in received] == rids


def test_oversized_reply_becomes_an_error_response():
    rig = Rig(room=1 << 30)
    rid = rig.request(m.GetTask, task_id(1))
    rig.connection.send(m.GetReply(rid, 5, {"payload": bytes(limits.FRAME_BYTES_MAX)}))
    rig.flush()
    (reply,) = rig.read()
    assert isinstance(from_wire(reply.error), PayloadTooLarge)
    rid = rig.request(m.Ping)
    rig.connection.send(m.PingReply(rid, 1))
    rig.flush()
    assert rig.read() == [m.PingReply(rid, 1)]


def test_unsent_grants_are_released():
    rig = Rig(room=0)
    rig.connection.send_grants(claim(rig), 5, SESSION, [GRANT])
    rig.flush()
    rig.connection.close()
    assert rig.returned == [(SESSION, [GRANT])]


def test_partly_sent_grants_are_released():
    rig = Rig(room=20)
    rig.connection.send_grants(claim(rig), 5, SESSION, [GRANT])
    rig.flush()
    assert rig.socket.to_client
    assert rig.connection.unsent_bytes
    rig.connection.close()
    assert rig.returned == [(SESSION, [GRANT])]


def test_sent_grants_are_not_released():
    rig = Rig()
    rig.connection.send_grants(claim(rig), 5, SESSION, [GRANT])
    rig.flush()
    rig.connection.send_grants(claim(rig), 6, SESSION, [[*GRANT[:3], 12, *GRANT[4:]]])
    rig.connection.close()
    assert [grants[0][3] for _, grants in rig.returned] == [12]


def test_grants_for_a_closed_connection_are_released_immediately():
    rig = Rig()
    rid = claim(rig)
    rig.connection.close()
    rig.connection.send_grants(rid, 5, SESSION, [GRANT])
    rig.connection.send_grants(rid, 5, SESSION, [])
    assert rig.returned == [(SESSION, [GRANT])]


def test_grants_behind_a_full_buffer_are_released(monkeypatch):
    monkeypatch.setattr(limits, "CONNECTION_OUT_BYTES_MAX", 500)
    rig = Rig(room=0)
    for _ in range(3):
        rig.connection.send(m.GetReply(rig.request(m.GetTask, task_id(1)), 1, {"payload": bytes(400)}))
    rig.connection.send_grants(claim(rig), 5, SESSION, [GRANT])
    assert rig.connection.is_closed
    assert rig.returned == [(SESSION, [GRANT])]


def test_broken_pipe_closes_the_connection():
    rig = Rig()
    rid = claim(rig)
    reported = []
    rig.connection.on_close["k"] = lambda: reported.append("k")
    rig.socket.is_broken = True
    rig.connection.send_grants(rid, 5, SESSION, [GRANT])
    rig.flush()
    assert rig.connection.is_closed
    assert rig.socket.is_closed
    assert rig.returned == [(SESSION, [GRANT])]
    assert reported == ["k"]
    rig.flush()
    rig.connection.close()
    rig.connection.send(m.PingReply(1, 1))
    assert reported == ["k"]
    assert rig.connection not in rig.dirty


def test_slow_reader_is_disconnected(monkeypatch):
    monkeypatch.setattr(limits, "CONNECTION_OUT_BYTES_MAX", 1_000)
    rig = Rig(room=100)
    rig.connection.send(m.GetReply(rig.request(m.GetTask, task_id(1)), 1, {"payload": bytes(900)}))
    rig.flush()
    assert not rig.connection.is_closed
    rig.connection.send(m.GetReply(rig.request(m.GetTask, task_id(1)), 1, {"payload": bytes(900)}))
    rig.flush()
    assert rig.connection.is_closed
    assert rig.connection.unsent_bytes == 0


def test_output_limit_applies_between_flushes(monkeypatch):
    """One entry's responses can far exceed the limit."""
    monkeypatch.setattr(limits, "CONNECTION_OUT_BYTES_MAX", 10_000)
    rig = Rig()
    maximum = 0
    for _ in range(200):
        if rig.connection.is_closed:
            break
        rig.connection.send(m.GetReply(rig.request(m.GetTask, task_id(1)), 1, {"payload": bytes(1_000)}))
        maximum = max(maximum, rig.connection.unsent_bytes)
    assert rig.connection.is_closed
    assert maximum < 12_000


def test_blocked_output_is_not_copied_on_each_try():
    rig = Rig(room=0)
    for _ in range(20):
        rig.connection.send(m.GetReply(rig.request(m.GetTask, task_id(1)), 1, {"payload": bytes(limits.MIB)}))
    sizes = []
    original = rig.socket.send
    rig.socket.send = lambda data: sizes.append(len(data)) or original(data)  # type: ignore[method-assign]
    for _ in range(5):
        rig.flush()
    assert max(sizes) < 3 * limits.MIB


# ---- with a real broker -------------------------------------------------------------------------------


def test_vanished_connection_releases_its_undelivered_grants():
    broker_rig = BrokerRig()
    submitter = broker_rig.connect()
    submitter.submit(task(1))
    worker = broker_rig.connect()
    session = worker.register()
    worker.socket.room = 0
    worker.send_claim(session, 1)
    broker_rig.settle()
    assert submitter.state(task_id(1)) == "running"
    worker.vanish()
    broker_rig.settle()
    actual = submitter.get(task_id(1))
    assert (actual["state"], actual["attempt"], actual["crashes"]) == ("pending", 0, 0)
    other = broker_rig.connect()
    (grant,) = other.claim(other.register(2), 1)
    assert (id_of(grant), grant[1], grant[2]) == (task_id(1), 1, 0)


def test_requests_pause_while_output_is_unread(monkeypatch):
    """A few bytes of requests can ask for gigabytes, so responses are produced only as fast as they are read."""
    monkeypatch.setattr(framing, "READ_PAUSE_BYTES", 80_000)
    broker_rig = BrokerRig()
    peer = broker_rig.connect(room=30_000)
    peer.submit(task(1, payload=bytes(10_000)))
    peer.is_reading = False
    rids = [peer.ask(m.GetTask, task_id(1)) for _ in range(500)]
    broker_rig.settle()
    assert 80_000 < peer.connection.unsent_bytes < 100_000
    assert not peer.is_closed
    other = broker_rig.connect()
    assert other.call(m.Ping).index > 0
    peer.is_reading = True
    broker_rig.settle()
    assert all(rid in peer.answers for rid in rids)


def test_reply_is_written_in_many_parts():
    broker_rig = BrokerRig()
    peer = broker_rig.connect(room=1_000)
    peer.submit(task(1, payload=bytes(50_000)))
    assert len(peer.get(task_id(1))["payload"]) == 50_000


@pytest.mark.parametrize("cut", [1, 3, 5, 20])
def test_partial_frame_waits_for_the_rest(cut):
    broker_rig = BrokerRig()
    peer = broker_rig.connect()
    peer.rid += 1
    data = peer.protocol.send(m.SubmitTask(peer.rid, [task(1)]))
    peer.send_bytes(data[:cut])
    broker_rig.advance_ms(1_000)
    assert peer.rid not in peer.answers
    peer.send_bytes(data[cut:])
    assert peer.reply(peer.rid).items == [0]


def test_client_that_closed_during_authentication_is_not_admitted():
    """Its connection slot is freed too."""
    rig = Rig()
    entered: list[bool] = []
    rig.connection.admit = lambda: entered.append(True)
    rig.connection.close()
    rig.connection.accept_hello(m.HelloReply(1, 1, [], {}, 0, bytes(16), "n1", None, "tq", 0))
    assert entered == []
