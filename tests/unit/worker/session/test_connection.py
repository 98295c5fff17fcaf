"""The worker's main connection, against a fake broker on the loopback interface."""

import socket
from typing import Any

import pytest
import trio

from tests.unit.client.fake_broker import CLOSE, FakeBroker
from tq import limits
from tq.errors import InvalidRequest, PayloadTooLarge, Unsupported, to_wire
from tq.net.connect import ConnectedSocket
from tq.net.dns import CachingResolver
from tq.net.options import ConnectionOptions
from tq.protocol import messages as m
from tq.protocol.addresses import parse_one
from tq.protocol.connection import NEED_DATA, BrokerConnection
from tq.protocol.peer import ConnectionLost
from tq.worker.session.connection import Connection, connect


def pong(request: Any) -> m.Message:
    return m.PingReply(request.rid, 7)


async def test_connection_handshakes_and_receives_replies() -> None:
    with FakeBroker(pong) as broker:
        connection = await connect(parse_one(broker.address), ConnectionOptions(broker.address), CachingResolver())
        hello = await connection.handshake("w")
        assert (hello.node, connection.address) == ("n1", broker.address)
        connection.send([m.Ping(1), m.Ping(2)])
        answers: list[m.Message] = []
        while len(answers) < 2:
            answers += await connection.read()
        assert answers == [m.PingReply(1, 7), m.PingReply(2, 7)]
        connection.close()


async def test_unencodable_message_does_not_block_others() -> None:
    with FakeBroker(pong) as broker:
        connection = await connect(parse_one(broker.address), ConnectionOptions(broker.address), CachingResolver())
        await connection.handshake("w")
        wrong = [
            m.Progress(1, bytes(16), [[bytes(16), 1, 0, None, "\udce9"]]),
            m.TaskResult(2, bytes(16), [[bytes(16), 1, 0, ["", bytes(limits.FRAME_BYTES_MAX)]]]),
        ]
        unencodable = connection.send([*wrong, m.Ping(4)])
        assert [message for message, _error in unencodable] == wrong
        assert {type(error) for _message, error in unencodable} == {InvalidRequest, PayloadTooLarge}
        assert await connection.read() == [m.PingReply(4, 7)]
        connection.close()


async def test_connect_fails_without_a_listener(dead_port: int) -> None:
    with pytest.raises(ConnectionLost, match=r"[Rr]efused"):
        await connect(("127.0.0.1", dead_port), ConnectionOptions("here"), CachingResolver())


async def test_read_reports_a_closed_connection() -> None:
    with FakeBroker(lambda _request: CLOSE) as broker:
        connection = await connect(parse_one(broker.address), ConnectionOptions(broker.address), CachingResolver())
        await connection.handshake("w")
        connection.send([m.Ping(1)])
        with pytest.raises(ConnectionLost):
            await connection.read()
        connection.send([m.Ping(2)])  # A closed connection discards this without an error.
        connection.close()


class Peer:
    """A connection whose broker end the test controls."""

    def __init__(self) -> None:
        ours, self.socket = socket.socketpair()
        ours.setblocking(False)
        self.socket.setblocking(False)
        self.protocol = BrokerConnection()
        self.connection = Connection(ConnectedSocket(ours, None), ("127.0.0.1", 7379))

    async def receive(self) -> Any:
        while (event := self.protocol.next_event()) is NEED_DATA:
            await trio.lowlevel.wait_readable(self.socket)
            self.protocol.receive_data(self.socket.recv(1 << 20))
        return event

    def deliver(self, *messages: m.Message) -> None:
        self.socket.sendall(b"".join(self.protocol.send(message) for message in messages))

    async def open(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.connection.handshake, "w")
            hello = await self.receive()
            self.deliver(m.HelloReply(hello.rid, 1, [], {}, 1_000, b"C" * 16, "n1", None, "tq/test", 0))

    def close(self) -> None:
        self.socket.close()
        self.connection.close()


async def test_handshake_raises_the_brokers_error() -> None:
    peer = Peer()
    peer.connection.send([])

    async def refuse() -> None:
        hello = await peer.receive()
        peer.deliver(m.ErrorReply(hello.rid, to_wire(Unsupported("too old"))))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(refuse)
        with pytest.raises(Unsupported, match="too old"):
            await peer.connection.handshake("w")
    peer.close()


async def test_goaway_before_hello_fails_the_handshake() -> None:
    peer = Peer()
    peer.deliver(m.GoAway("stopping"))
    with pytest.raises(ConnectionLost):
        await peer.connection.handshake("w")
    peer.close()


async def test_unanswered_handshake_times_out(autojump_clock: trio.abc.Clock) -> None:
    peer = Peer()
    with pytest.raises(ConnectionLost, match="handshake"):
        await peer.connection.handshake("w")
    peer.close()


async def test_buffered_output_is_sent_in_order() -> None:
    peer = Peer()
    await peer.open()
    connection = peer.connection
    big = [[bytes(16), n, 0, ["", b"x" * 1_000_000]] for n in range(4)]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(connection.drain_output)
        connection.send([m.TaskResult(1, bytes(16), big)])
        # Frees buffer space, which the next message must not use yet.
        peer.protocol.receive_data(peer.socket.recv(1 << 20))
        connection.send([m.Ping(2)])
        first, second = await peer.receive(), await peer.receive()
        assert (first.rid, second.rid) == (1, 2)
        assert first.items == big
        nursery.cancel_scope.cancel()
    connection.send([m.Ping(3)])
    assert (await peer.receive()).rid == 3
    peer.close()


async def test_nothing_is_sent_after_goaway() -> None:
    peer = Peer()
    await peer.open()
    peer.deliver(m.GoAway("stopping"))
    (goaway,) = await peer.connection.read()
    assert isinstance(goaway, m.GoAway)
    peer.connection.send([m.Ping(1)])
    with pytest.raises(BlockingIOError):
        peer.socket.recv(1)
    peer.close()


async def test_messages_before_eof_are_returned_first() -> None:
    peer = Peer()
    await peer.open()
    peer.connection.send([m.Ping(1)])
    await peer.receive()
    peer.deliver(m.PingReply(1, 5))
    peer.socket.close()
    assert await peer.connection.read() == [m.PingReply(1, 5)]
    with pytest.raises(ConnectionLost, match="closed the connection"):
        await peer.connection.read()
    peer.connection.close()


async def test_other_protocol_is_reported() -> None:
    peer = Peer()
    peer.socket.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")
    with pytest.raises(ConnectionLost, match="tq protocol"):
        await peer.connection.handshake("w")
    peer.close()
