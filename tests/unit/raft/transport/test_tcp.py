"""Tests for the TCP transport on real loopback sockets."""

import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing

from tq import limits
from tq.devserver.ports import find_free_ports
from tq.raft.transport import stream, tcp
from tq.raft.transport.frames import BYE, CHANNEL_FORWARD, CHANNEL_RAFT, WHOLE, MessageReader
from tq.raft.transport.handshake import Handshake, Side
from tq.raft.transport.peer_connection import Ident, PeerConnection, Rejection
from tq.raft.transport.peer_table import PeerCallbacks, PeerTable
from tq.raft.transport.reconnect import STALLED_ATTEMPT_MS
from tq.raft.transport.tcp import PeerTransport
from tq.sim.clock import VirtualClock
from tq.system import Clock, RealClock, RealRandom

SECRET = b"s" * 32


def listener(port: int) -> socket.socket:
    sock = socket.socket()
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    sock.bind(("127.0.0.1", port))
    sock.listen(100)
    sock.setblocking(False)
    return sock


def reaches(table: PeerTable, peer: str) -> bool:
    return peer in table.reachable


class TrioClock(RealClock):
    """A clock that follows trio's clock, which a test can advance."""

    def monotonic_ms(self) -> int:
        return int(trio.current_time() * 1000)


class Peer:
    """One node of a pair."""

    def __init__(
        self, name: str, secret: bytes = SECRET, validate_peer: Callable[[Ident], Rejection | None] = lambda _: None
    ) -> None:
        self.name = name
        self.secret = secret
        self.validate_peer = validate_peer
        (self.port,) = find_free_ports(1)
        self.listener = listener(self.port)
        self.messages: list[tuple[str, int, bytes]] = []
        self.changes: list[tuple[str, bool]] = []
        self.gone: list[str] = []
        self.moved = trio.Event()
        self.transport: PeerTransport | None = None
        self.clock: Clock = RealClock()

    @asynccontextmanager
    async def running(self, **peers: int) -> AsyncIterator[PeerTable]:
        def message(peer: Ident, channel: int, body: bytes) -> None:
            self.messages.append((peer.node_id, channel, body))
            self._move()

        def change(peer: str, reachable: bool) -> None:
            self.changes.append((peer, reachable))
            self._move()

        def gone(peer: str) -> None:
            self.gone.append(peer)
            self._move()

        callbacks = PeerCallbacks(
            get_ident=lambda: Ident(b"c" * 16, self.name, b"i" * 16, ""),
            validate_peer=self.validate_peer,
            on_message=message,
            on_change=change,
            on_peer_exit=gone,
        )
        transport = PeerTransport(
            callbacks,
            peers={peer: ("127.0.0.1", port) for peer, port in peers.items()},
            secret=self.secret,
            tls=None,
            clock=self.clock,
            random=RealRandom(),
        )
        self.transport = transport
        async with trio.open_nursery() as nursery:
            nursery.start_soon(transport.run, self.listener)
            try:
                yield transport.table
            finally:
                nursery.cancel_scope.cancel()

    def _move(self) -> None:
        self.moved.set()
        self.moved = trio.Event()

    async def until(self, condition: Callable[[], bool]) -> None:
        with trio.fail_after(30):
            while not condition():
                await self.moved.wait()

    def close(self) -> None:
        self.listener.close()


@pytest.fixture
async def pair() -> AsyncIterator[tuple[Peer, Peer]]:
    one, two = Peer("n1"), Peer("n2")
    yield one, two
    one.close()
    two.close()


async def test_small_and_large_messages_flow_both_ways(pair: tuple[Peer, Peer]) -> None:
    one, two = pair
    async with one.running(n2=two.port) as to_two, two.running(n1=one.port) as to_one:
        await one.until(lambda: reaches(to_two, "n2"))
        await two.until(lambda: reaches(to_one, "n1"))
        large = bytes(range(256)) * 40_000
        assert to_two.send("n2", CHANNEL_RAFT, large)
        assert to_two.send("n2", CHANNEL_RAFT, b"alive", urgent=True)
        assert to_one.send("n1", CHANNEL_FORWARD, b"request")
        await two.until(lambda: len(two.messages) == 2)
        await one.until(lambda: len(one.messages) == 1)
        assert sorted(two.messages, key=lambda m: len(m[2])) == [("n1", 0, b"alive"), ("n1", 0, large)]
        assert one.messages == [("n2", 1, b"request")]
        assert not to_two.send("n3", CHANNEL_RAFT, b"nobody")


@pytest.mark.parametrize("every_ms", [50, 900, 4_500, 60_000])
async def test_idle_peer_stays_connected(
    pair: tuple[Peer, Peer], autojump_clock: trio.testing.MockClock, every_ms: int
) -> None:
    """A leader sends on one connection and receives only pongs on it."""
    one, two = pair
    one.clock = two.clock = TrioClock()
    async with one.running(n2=two.port) as to_two, two.running(n1=one.port) as to_one:
        await one.until(lambda: reaches(to_two, "n2"))
        await two.until(lambda: reaches(to_one, "n1"))
        for _ in range(60_000 // every_ms):
            assert to_two.send("n2", CHANNEL_RAFT, b"heartbeat")
            await trio.sleep(every_ms / 1000)
        assert len(two.messages) == 60_000 // every_ms
        assert (one.changes, two.changes) == ([("n2", True)], [("n1", True)])


async def test_wrong_secret_cannot_connect(pair: tuple[Peer, Peer]) -> None:
    one, two = pair
    two.secret = b"x" * 32
    async with one.running(n2=two.port) as to_two, two.running(n1=one.port):
        with trio.fail_after(30):
            while "secret" not in str(to_two.statistics()["n2"]["reason"]):
                await trio.lowlevel.checkpoint()
        assert not to_two.send("n2", CHANNEL_RAFT, b"psst")
        assert one.changes == two.changes == []


async def test_rejection_is_reported_to_dialer(pair: tuple[Peer, Peer]) -> None:
    one, two = pair
    two.validate_peer = lambda ident: Rejection(f"{ident.node_id} has another data directory")
    async with one.running(n2=two.port) as to_two, two.running(n1=one.port):
        with trio.fail_after(30):
            while to_two.statistics()["n2"]["reason"] != "the peer rejected this node: n1 has another data directory":
                await trio.lowlevel.checkpoint()


async def test_excluded_peer_is_disconnected(pair: tuple[Peer, Peer]) -> None:
    one, two = pair
    async with one.running(n2=two.port) as to_two, two.running(n1=one.port) as to_one:
        await one.until(lambda: reaches(to_two, "n2"))
        await two.until(lambda: reaches(to_one, "n1"))
        await one.until(lambda: len(to_two._inbound) == 1)
        one.validate_peer = lambda ident: Rejection("it was rebuilt")
        assert to_one.send("n1", CHANNEL_RAFT, b"under way")
        to_two.disconnect_rejected(lambda ident: ident.node_id == "n2")
        await one.until(lambda: ("n2", False) in one.changes)
        await two.until(
            lambda: "it was rebuilt" in str(to_one.statistics()["n1"]["reason"]) or two.changes[-1:] == [("n1", False)]
        )
        assert one.messages == []


async def test_rejection_follows_message_in_progress() -> None:
    """Reading and writing run in separate tasks, and a rejection must not be written into the middle of a message."""
    link = PeerConnection(
        Side.INITIATOR, Ident(None, "n1", None, "n2"), SECRET, lambda _: None, RealClock(), RealRandom()
    )
    link._handshake = None  # Simulate a completed handshake.
    local, remote = socket.socketpair()
    local.setblocking(False)
    writer = tcp.Writer(link, stream.SocketStream(local))
    link.send_queue.push(CHANNEL_RAFT, b"message")
    writer.flush()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(writer.run)
        await writer.send_bye("you may not come back")
        nursery.cancel_scope.cancel()
    inbox = MessageReader()
    inbox.allow_large_frames()
    inbox.receive(remote.recv(1_000))
    assert inbox.next() == (WHOLE, CHANNEL_RAFT, b"message")
    assert inbox.next() == (BYE, 0, b"you may not come back")
    local.close()
    remote.close()


async def test_peer_exit_is_reported(pair: tuple[Peer, Peer]) -> None:
    one, two = pair
    async with one.running(n2=two.port) as to_two:
        async with two.running(n1=one.port) as to_one:
            await one.until(lambda: reaches(to_two, "n2"))
            await two.until(lambda: reaches(to_one, "n1"))
            two.close()  # all at once, as the kernel does
        await one.until(lambda: bool(one.gone))
    assert set(one.gone) == {"n2"}


async def test_peer_with_inbound_traffic_has_not_exited(pair: tuple[Peer, Peer]) -> None:
    """Its messages are still arriving or waiting to be read."""
    one, two = pair
    with socket.socket() as unused_socket:
        unused_socket.bind(("127.0.0.1", 0))  # bound but not listening
        async with one.running(n2=unused_socket.getsockname()[1]) as to_two:
            async with two.running(n1=one.port) as to_one:
                await two.until(lambda: reaches(to_one, "n1"))
                await one.until(lambda: bool(one.gone) or "refused" in str(to_two.statistics()["n2"]["reason"]))
                one.gone.clear()  # from before the inbound connection
                for number in range(5):
                    to_two.reconnect_outbound()
                    to_one.send("n1", CHANNEL_RAFT, b"%d" % number)
                    await one.until(lambda number=number: len(one.messages) == number + 1)
                assert one.gone == []
            await one.until(lambda: bool(one.gone))
    assert set(one.gone) == {"n2"}


async def test_broken_connection_is_not_peer_exit(pair: tuple[Peer, Peer]) -> None:
    one, two = pair
    async with one.running(n2=two.port) as to_two, two.running(n1=one.port) as to_one:
        await two.until(lambda: reaches(to_one, "n1"))
        for number in range(1, 5):
            await one.until(lambda number=number: one.changes.count(("n2", True)) == number)
            for connection in to_one._inbound.values():
                connection.stop()
        await one.until(lambda: reaches(to_two, "n2"))
    assert one.gone == two.gone == []


async def test_receiver_learns_of_a_broken_inbound_connection(pair: tuple[Peer, Peer]) -> None:
    one, two = pair
    async with one.running(n2=two.port) as to_two, two.running(n1=one.port) as to_one:
        await one.until(lambda: reaches(to_two, "n2"))
        assert to_two.send("n2", CHANNEL_FORWARD, b"before")
        await two.until(lambda: len(two.messages) == 1 and reaches(to_one, "n1"))
        to_one.on_inbound_gap = lambda peer: two.messages.append((peer, CHANNEL_FORWARD, b"gap"))
        to_two.reconnect_outbound()
        await one.until(lambda: one.changes.count(("n2", True)) == 2)
        assert to_two.send("n2", CHANNEL_FORWARD, b"after")
        await two.until(lambda: two.messages[-1][2] == b"after")
        assert two.messages[1] == ("n1", CHANNEL_FORWARD, b"gap")
        assert two.changes == [("n1", True)]


async def test_restarted_peer_is_reconnected(pair: tuple[Peer, Peer]) -> None:
    one, two = pair
    async with one.running(n2=two.port) as to_two:
        async with two.running(n1=one.port):
            await one.until(lambda: one.changes == [("n2", True)])
        await one.until(lambda: one.changes[-1] == ("n2", False))
        assert not to_two.send("n2", CHANNEL_RAFT, b"lost")
        async with two.running(n1=one.port):
            await one.until(lambda: one.changes[-1] == ("n2", True))
            assert to_two.send("n2", CHANNEL_RAFT, b"again")
            await two.until(lambda: two.messages == [("n1", 0, b"again")])


async def test_unreachable_peer_falls_back_to_original_address(pair: tuple[Peer, Peer], dead_port: int) -> None:
    one, two = pair
    async with one.running(n2=two.port) as to_two:
        assert one.transport is not None
        one.transport.set_peers({"n2": ("127.0.0.1", dead_port)})
        async with two.running(n1=one.port):
            await one.until(lambda: reaches(to_two, "n2"))


async def test_reconnect_replaces_older_connection(pair: tuple[Peer, Peer]) -> None:
    """The older connection may be half-open and would occupy a slot forever."""
    one, two = pair
    clone = Peer("n1")
    async with two.running(n1=one.port), one.running(n2=two.port):
        await one.until(lambda: one.changes == [("n2", True)])
        async with clone.running(n2=two.port) as to_two:
            await clone.until(lambda: reaches(to_two, "n2"))
            await one.until(lambda: ("n2", False) in one.changes)
    clone.close()


@pytest.mark.slow
async def test_oldest_unauthenticated_connection_is_evicted(pair: tuple[Peer, Peer]) -> None:
    one, two = pair
    async with two.running(n1=one.port):
        unauthenticated = [
            socket.create_connection(("127.0.0.1", two.port)) for _ in range(limits.PEER_UNAUTHENTICATED_MAX + 1)
        ]
        unauthenticated[0].setblocking(False)
        with trio.fail_after(30):
            await trio.lowlevel.wait_readable(unauthenticated[0])
        assert unauthenticated[0].recv(1) == b""
        unauthenticated[1].sendall(b"GET / HTTP/1.1\r\n\r\n")
        unauthenticated[1].setblocking(False)
        with trio.fail_after(30):
            await trio.lowlevel.wait_readable(unauthenticated[1])
        assert unauthenticated[1].recv(1) == b""  # disconnected immediately
        for sock in unauthenticated:
            sock.close()


async def test_peers_reconnect_while_unauthenticated_work_is_throttled(
    pair: tuple[Peer, Peer], autojump_clock: trio.testing.MockClock
) -> None:
    one, two = pair
    one.clock = two.clock = TrioClock()
    async with one.running(n2=two.port), two.running(n1=one.port) as to_one:
        await one.until(lambda: one.changes == [("n2", True)])
        await two.until(lambda: two.changes == [("n1", True)])
        assert two.transport is not None
        two.transport._budget.charge(1)  # more than the budget recovers during a handshake
        started_s = trio.current_time()
        for connection in to_one._inbound.values():
            connection.stop()
        await one.until(lambda: one.changes == [("n2", True), ("n2", False), ("n2", True)])
        assert trio.current_time() - started_s < 1
        two.transport._budget._exemptions.clear()
        with socket.create_connection(("127.0.0.1", two.port)) as unauthenticated_socket:
            unauthenticated_socket.sendall(Handshake(Side.INITIATOR, SECRET, RealRandom()).data_to_send())
            unauthenticated_socket.setblocking(False)
            await trio.lowlevel.wait_readable(unauthenticated_socket)
            with pytest.raises(ConnectionResetError):  # nothing was read
                unauthenticated_socket.recv(1)


async def test_restarted_peer_is_dialed_immediately(pair: tuple[Peer, Peer], monkeypatch: pytest.MonkeyPatch) -> None:
    """This holds regardless of the current backoff."""
    one, two = pair
    monkeypatch.setattr(limits, "PEER_RECONNECT_MS_MIN", 3_600_000)
    monkeypatch.setattr(limits, "PEER_RECONNECT_MS_MAX", 3_600_000)
    two.listener.close()
    async with one.running(n2=two.port) as to_two:
        with trio.fail_after(30):
            while "refused" not in str(to_two.statistics()["n2"]["reason"]):
                await trio.lowlevel.checkpoint()
        two.listener = listener(two.port)
        async with two.running(n1=one.port):
            await one.until(lambda: reaches(to_two, "n2"))


async def test_stalled_connect_is_retried_on_inbound_connection(
    pair: tuple[Peer, Peer], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The peer's machine was off during the first attempt, so that attempt never gets a response."""
    one, two = pair
    monkeypatch.setattr(limits, "PEER_HANDSHAKE_MS", 3_600_000)
    clock = one.clock = VirtualClock()
    lost = trio.Event()

    async def connect(_address: object, _tls: object) -> None:
        lost.set()
        await trio.sleep_forever()

    monkeypatch.setattr(tcp, "connect", connect)
    async with one.running(n2=two.port) as to_two:
        await lost.wait()
        clock.advance_ms(STALLED_ATTEMPT_MS)
        monkeypatch.setattr(tcp, "connect", stream.connect)
        async with two.running(n1=one.port):
            await one.until(lambda: reaches(to_two, "n2"))
