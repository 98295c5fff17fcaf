"""The connections of a node to the others, over TCP: what peer_table.py decides, done with sockets and tasks."""

from __future__ import annotations

import socket
from collections.abc import Callable, Mapping
from contextlib import aclosing
from ssl import SSLContext, SSLError

import structlog
import trio

from tq import limits
from tq.errors import Backpressure, ProtocolError
from tq.raft.transport.accept_loop import accept
from tq.raft.transport.peer_connection import Ident, PeerConnection, PeerValidator
from tq.raft.transport.peer_table import ConnectionHandle, OnChange, OnMessage, OnPeerExit, PeerTable
from tq.raft.transport.preauth_throttle import REJECT_PAUSE_S, AcceptLimiter, Metered, PreauthBudget, PreauthTicket
from tq.raft.transport.stream import Address, PeerStream, connect, describe_error, open_stream
from tq.system import Clock, Random

ACCEPTS_MAX = 16  # before the loop goes on
BYE_TIMEOUT_S = 0.5
LOG_INTERVAL_MS = 1_000

OnRead = Callable[[], None]
"""Called after the messages of one read."""


class Writer:
    """Sends what a link has to say where that arises, as far as the kernel takes it. Once it does not, ``run`` sends,
    alone and in order, until nothing is left."""

    def __init__(self, link: PeerConnection, stream: PeerStream) -> None:
        self._protocol = link
        self._stream = stream
        self._unsent = b""
        self._blocked = trio.Event()
        self._send_lock = trio.Lock()

    def flush(self) -> None:
        """Never blocks. A broken connection is for ``run`` to find."""
        while not self._unsent and not self._protocol.is_closed and (data := self._protocol.data_to_send()):
            try:
                sent = self._stream.send_now(data)
            except OSError:
                sent = 0
            self._unsent = data[sent:]
        if self._unsent:
            self._blocked.set()

    async def run(self) -> None:
        while True:
            await self._blocked.wait()
            self._blocked = trio.Event()
            async with self._send_lock:
                while self._unsent:
                    await self._stream.send_all(self._unsent)
                    self._unsent = b"" if self._protocol.is_closed else self._protocol.data_to_send()

    async def send_bye(self, why: str) -> None:
        last = self._protocol.build_bye(why)
        if last:
            with trio.move_on_after(BYE_TIMEOUT_S):
                async with self._send_lock:
                    unsent, self._unsent = self._unsent, b""
                    await self._stream.send_all(unsent + last)


class PeerTransport:
    """
    Args:
        peers: where the others listen, by id. Later they may be said to listen elsewhere (``set_peers``); one that
            is not found there is looked for here, too.
        server_tls, client_tls: both or none.
        me, judge, on_message, on_change, on_gone: see ``PeerTable``.

    Attributes:
        table: who is connected; what is sent goes there.
    """

    def __init__(
        self, *, get_ident: Callable[[], Ident], peers: Mapping[str, Address], secret: bytes, validate_peer: PeerValidator, on_message: OnMessage,
        on_change: OnChange, on_peer_exit: OnPeerExit, on_read: OnRead = lambda: None, clock: Clock, random: Random,
        server_tls: SSLContext | None = None, client_tls: SSLContext | None = None,
    ) -> None:  # fmt: skip
        assert (server_tls is None) == (client_tls is None)
        self.table = PeerTable(
            get_ident=get_ident, peers=peers, secret=secret, validate_peer=validate_peer, on_message=on_message, on_change=on_change, on_peer_exit=on_peer_exit,
            stop=lambda peer: self._connect_scopes[peer].cancel(), clock=clock, random=random,
        )  # fmt: skip
        self._peers = dict(peers)
        self._initial_addresses = dict(peers)
        self._failed_attempts = dict.fromkeys(
            peers, 0
        )  # tries that found nobody; every other one goes to the first address
        self._on_read = on_read
        self._clock = clock
        self._server_tls = server_tls
        self._client_tls = client_tls
        self._connect_scopes = {peer: trio.CancelScope() for peer in peers}  # the pause, the try or the connection
        self._nursery: trio.Nursery | None = None
        self._budget = PreauthBudget()
        self._next_log_ms = 0
        self._suppressed_logs = 0  # ends of connections since the last that was told
        self._log = structlog.get_logger("tq.peers")

    def set_peers(self, peers: Mapping[str, Address]) -> None:
        """Others belong to the group now, or listen elsewhere."""
        before, self._peers = self._peers, dict(peers)
        self.table.set_peers(peers)
        for peer in before.keys() - peers.keys():
            self._connect_scopes[peer].cancel()
        for peer, address in peers.items():
            if peer in self._connect_scopes:
                if before.get(peer) != address:
                    self._failed_attempts[peer] = 0
                    self._connect_scopes[peer].cancel()
            else:
                self._failed_attempts[peer] = 0
                self._connect_scopes[peer] = trio.CancelScope()
                if self._nursery is not None:
                    self._nursery.start_soon(self._maintain_connection, peer)

    def use_tls(self, server: SSLContext, client: SSLContext) -> None:
        """For connections from now on."""
        self._server_tls, self._client_tls = server, client

    async def run(self, *listeners: socket.socket) -> None:
        """Until cancelled."""
        patience = AcceptLimiter(self._budget, trio.current_time())
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            for peer in self._peers:
                nursery.start_soon(self._maintain_connection, peer)
            for listener in listeners:
                nursery.start_soon(self._accept, listener, nursery, patience)

    async def _accept(self, listener: socket.socket, nursery: trio.Nursery, patience: AcceptLimiter) -> None:
        while True:
            is_away = False
            for sock, address in await accept(listener, ACCEPTS_MAX):
                visit = patience.admit(address.rpartition(":")[0], trio.current_time())
                if visit is None:
                    is_away = True
                    sock.close()
                    self._log_close(address, "too many connections are arriving that do not authenticate")
                else:
                    nursery.start_soon(self._serve, sock, address, patience, visit)
            if is_away:
                await trio.sleep(REJECT_PAUSE_S)

    async def _maintain_connection(self, peer: str) -> None:
        """As long as it belongs to the group."""
        while peer in self._peers:
            with trio.CancelScope() as self._connect_scopes[peer]:
                await trio.sleep(max(0, self.table.due_ms(peer) - self._clock.monotonic_ms()) / 1000)
                await self._connect_once(peer)
        del self._connect_scopes[peer], self._failed_attempts[peer]

    async def _connect_once(self, peer: str) -> None:
        """One connection, to its end, if there is one to be had."""
        reason, is_refused = None, False
        address, host = self._choose_address(peer), ""
        self._failed_attempts[peer] += 1

        def know() -> None:
            self._failed_attempts[peer] -= 1
            self._budget.add_pass(host)  # from there it will dial

        self.table.on_connecting(peer)
        try:
            with trio.fail_after(limits.PEER_HANDSHAKE_MS / 1000):
                stream = await connect(address, self._client_tls)
            connection = self.table.on_connected(peer)
            connection.on_identified, host = know, stream.host
            reason = await self._run_connection(connection, stream)
        except trio.TooSlowError:
            reason = f"connection timed out after {limits.PEER_HANDSHAKE_MS} ms"
        except OSError as error:
            reason = describe_error(error)
            is_refused = isinstance(error, ConnectionRefusedError) and address == self._peers.get(peer)
        finally:
            if self.table.on_outbound_closed(peer, reason, is_refused=is_refused):
                self._log.warning("cannot reach a peer", peer=peer, reason=reason)

    def _choose_address(self, peer: str) -> Address:
        known = self._peers[peer]
        return self._initial_addresses.get(peer, known) if self._failed_attempts[peer] % 2 else known

    async def _serve(self, sock: socket.socket, address: str, patience: AcceptLimiter, visit: PreauthTicket) -> None:
        """One accepted connection, to its end."""

        def know() -> None:
            visit.on_authenticated()
            patience.on_authenticated()

        with sock, trio.CancelScope() as scope:
            connection = self.table.on_accepted(scope.cancel)
            connection.on_identified = know
            try:
                self._log_close(address, await Metered(visit, self._admit(connection, sock, visit)))
            except trio.TooSlowError:
                self._log_close(address, f"handshake timed out after {limits.PEER_HANDSHAKE_MS} ms")
            except Backpressure as error:
                self._log_close(address, error.message)
            except OSError as error:
                self._log_close(address, describe_error(error))
            finally:
                visit.close()
                self.table.on_inbound_closed(connection)

    async def _admit(self, connection: ConnectionHandle, sock: socket.socket, visit: PreauthTicket) -> str:
        with trio.fail_after(limits.PEER_HANDSHAKE_MS / 1000):
            await trio.lowlevel.wait_readable(sock)
            await visit.wait_for_turn()
            stream = await open_stream(sock, self._server_tls, spend=visit.spend)
        return await self._run_connection(connection, stream)

    def _log_close(self, address: str, reason: str) -> None:
        """At most once a second: whoever knocks without end must not fill the disk."""
        now_ms = self._clock.monotonic_ms()
        if now_ms < self._next_log_ms:
            self._suppressed_logs += 1
            return
        self._next_log_ms = now_ms + LOG_INTERVAL_MS
        self._log.info("peer connection closed", address=address, reason=reason, suppressed=self._suppressed_logs)
        self._suppressed_logs = 0

    async def _run_connection(self, connection: ConnectionHandle, stream: PeerStream) -> str:
        """One connection, to its end. Returns why it ended."""
        writer = Writer(connection.protocol, stream)
        connection.flush = writer.flush
        reason = ""
        try:
            async with aclosing(stream), trio.open_nursery() as nursery:
                nursery.start_soon(writer.run)
                writer.flush()
                reason = await self._read(connection, stream, writer)
                nursery.cancel_scope.cancel()
        except* (trio.BrokenResourceError, trio.ClosedResourceError, SSLError, OSError) as group:
            reason = reason or f"the connection failed: {_describe_cause(group)}"
        return reason

    async def _read(self, connection: ConnectionHandle, stream: PeerStream, writer: Writer) -> str:
        """Until the connection is over; returns why."""
        link = connection.protocol
        while not link.is_closed:
            try:
                await self._receive(connection, stream)
            except ProtocolError as error:
                await writer.send_bye(error.message)
                return error.message
            except EOFError:
                return "the peer closed the connection"
        if link.bye_reason is not None:
            return f"the peer rejected this node: {link.bye_reason}"
        return "the peer stopped responding" if link.peer is not None else "the peer did not identify itself in time"

    async def _receive(self, connection: ConnectionHandle, stream: PeerStream) -> None:
        """Until the link is over, or its time may have come. Raises ProtocolError; EOFError at the end of the stream.

        One cancel scope for many reads: mostly, what comes moves that time to later, and to see so a wake a second is
        cheaper than a scope a message. It moves to earlier when the peer is known, and with each answer to a ping.
        """
        link = connection.protocol
        due_ms = link.next_deadline_ms
        with trio.move_on_after(max(0, due_ms - self._clock.monotonic_ms()) / 1000):
            while not link.is_closed and link.next_deadline_ms >= due_ms:
                data = await stream.receive_some()
                if not data:
                    raise EOFError
                self.table.receive(connection, data)
                connection.flush()
                if connection.target is None:
                    self._on_read()
            return
        link.tick()
        connection.flush()


def _describe_cause(error: BaseException) -> str:
    """What is behind it: trio says that a stream broke, and keeps why as the cause."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return describe_error(error.__cause__ or error)
