"""The TCP driver for ``PeerTable``, which runs a node's peer connections with sockets and trio tasks."""

import socket
from collections.abc import Callable, Mapping
from contextlib import aclosing
from ssl import SSLContext, SSLError

import structlog
import trio

from tq import limits
from tq.errors import Backpressure, ProtocolError
from tq.raft.transport.accept_loop import accept
from tq.raft.transport.peer_connection import PeerConnection
from tq.raft.transport.peer_table import ConnectionHandle, PeerCallbacks, PeerTable
from tq.raft.transport.preauth_throttle import REJECT_PAUSE_S, AcceptLimiter, Metered, PreauthBudget, PreauthTicket
from tq.raft.transport.stream import Address, PeerStream, connect, describe_error, open_stream
from tq.system import Clock, Random

ACCEPTS_MAX = 16  # connections to accept before yielding to other tasks
BYE_TIMEOUT_S = 0.5
LOG_INTERVAL_MS = 1_000

OnRead = Callable[[], None]
"""A callback that runs after the messages of one socket read have been delivered."""


class Writer:
    """Writes a connection's output directly from the calling task, for as long as the socket accepts it.

    When the socket's buffer is full, ``run`` takes over and sends the rest in order.
    """

    def __init__(self, protocol: PeerConnection, stream: PeerStream) -> None:
        self._protocol = protocol
        self._stream = stream
        self._unsent = b""  # The bytes that the socket has not accepted yet.
        self._has_backlog = trio.Event()  # Set to wake the background task that sends those bytes.
        self._send_lock = trio.Lock()  # Keeps that task and ``send_bye`` from writing at the same time.

    def flush(self) -> None:
        """Send as much of the connection's queued data as the socket accepts without blocking.

        If bytes remain, the background task ``run`` is woken to send them. A socket error is ignored here, because
        ``run`` gets the same error when it retries.
        """
        protocol = self._protocol
        while protocol.has_output and not self._unsent and not protocol.is_closed and (data := protocol.data_to_send()):
            try:
                sent = self._stream.send_now(data)
            except OSError:
                sent = 0
            self._unsent = data[sent:]
        if self._unsent:
            self._has_backlog.set()

    async def run(self) -> None:
        """Send the output that ``flush`` has left over, until cancelled."""
        while True:
            await self._has_backlog.wait()
            # A trio event cannot be cleared, so replace it.
            self._has_backlog = trio.Event()
            async with self._send_lock:
                while self._unsent:
                    await self._stream.send_all(self._unsent)
                    self._unsent = b"" if self._protocol.is_closed else self._protocol.data_to_send()

    async def send_bye(self, reason: str) -> None:
        """Send a BYE frame, which tells the peer why this node is closing the connection.

        Any partly sent data is sent first, so that the frame is not cut into it. The attempt ends after
        ``BYE_TIMEOUT_S``.
        """
        bye = self._protocol.build_bye(reason)
        if bye:
            with trio.move_on_after(BYE_TIMEOUT_S):
                async with self._send_lock:
                    unsent, self._unsent = self._unsent, b""
                    await self._stream.send_all(unsent + bye)


class PeerTransport:
    """Maintains the connections to all peers, and accepts connections from them.

    Args:
        peers: the address of each peer. If a later address from ``set_peers`` fails, this one is tried too.
        tls: the server's and the client's context, or None for unencrypted connections.

    Attributes:
        table: the connection state. Send messages through it.
    """

    def __init__(
        self,
        callbacks: PeerCallbacks,
        *,
        peers: Mapping[str, Address],
        secret: bytes,
        tls: tuple[SSLContext, SSLContext] | None,
        on_read: OnRead = lambda: None,
        clock: Clock,
        random: Random,
    ) -> None:
        self.table = PeerTable(
            callbacks,
            peers=peers,
            secret=secret,
            stop=lambda peer: self._connect_scopes[peer].cancel(),
            clock=clock,
            random=random,
        )
        self._peers = dict(peers)  # The current address of each peer.
        self._initial_addresses = dict(peers)  # The addresses at startup, which serve as a fallback.
        # Failed connection attempts alternate between a peer's current and initial address, so they are counted.
        self._failed_attempts = dict.fromkeys(peers, 0)
        self._on_read = on_read
        self._clock = clock
        self._server_tls: SSLContext | None = None
        self._client_tls: SSLContext | None = None
        if tls is not None:
            self.use_tls(*tls)
        # Cancelling a peer's scope interrupts its current backoff, connection attempt or connection.
        self._connect_scopes = {peer: trio.CancelScope() for peer in peers}
        self._nursery: trio.Nursery | None = None
        self._budget = PreauthBudget()  # Limits the CPU time of unauthenticated connections.
        self._next_log_ms = 0
        self._suppressed_logs = 0  # closed connections since the last log line
        self._log = structlog.get_logger("tq.peers")

    def set_peers(self, peers: Mapping[str, Address]) -> None:
        """Replace the peers and their addresses, and open or close connections accordingly."""
        old_peers, self._peers = self._peers, dict(peers)
        self.table.set_peers(peers)
        for peer in old_peers.keys() - peers.keys():
            self._connect_scopes[peer].cancel()
        for peer, address in peers.items():
            if peer in self._connect_scopes:
                # The address has changed. Cancelling makes the peer's connection task start again with the new address.
                if old_peers.get(peer) != address:
                    self._failed_attempts[peer] = 0
                    self._connect_scopes[peer].cancel()
            else:
                self._failed_attempts[peer] = 0
                self._connect_scopes[peer] = trio.CancelScope()
                if self._nursery is not None:
                    self._nursery.start_soon(self._maintain_connection, peer)

    def use_tls(self, server: SSLContext, client: SSLContext) -> None:
        """Use these TLS contexts for all new connections."""
        self._server_tls, self._client_tls = server, client

    async def run(self, *listeners: socket.socket) -> None:
        """Connect to the peers and accept their connections, until cancelled."""
        # Limit the rate and the CPU time of inbound connections that have not authenticated yet.
        limiter = AcceptLimiter(self._budget, trio.current_time())
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            for peer in self._peers:
                nursery.start_soon(self._maintain_connection, peer)
            for listener in listeners:
                nursery.start_soon(self._accept, listener, nursery, limiter)

    async def _accept(self, listener: socket.socket, nursery: trio.Nursery, limiter: AcceptLimiter) -> None:
        """Accept connections, and immediately close those above the rate limit."""
        while True:
            has_rejected = False
            for sock, address in await accept(listener, ACCEPTS_MAX):
                ticket = limiter.admit(address.rpartition(":")[0], trio.current_time())
                if ticket is None:
                    has_rejected = True
                    sock.close()
                    self._log_close(address, "too many connections are arriving that do not authenticate")
                else:
                    nursery.start_soon(self._serve, sock, address, limiter, ticket)
            # Pause, so that a flood of connections cannot keep this loop busy.
            if has_rejected:
                await trio.sleep(REJECT_PAUSE_S)

    async def _maintain_connection(self, peer: str) -> None:
        """Keep reconnecting to a node for as long as it is a peer."""
        while peer in self._peers:
            # Other methods cancel this scope to restart the loop, for example when the peer's address changes.
            with trio.CancelScope() as self._connect_scopes[peer]:
                await trio.sleep(max(0, self.table.due_ms(peer) - self._clock.monotonic_ms()) / 1000)
                await self._connect_once(peer)
        del self._connect_scopes[peer], self._failed_attempts[peer]

    async def _connect_once(self, peer: str) -> None:
        """Make one attempt to connect to ``peer``, and run the connection until it closes.

        The attempt counts as failed until the peer has identified itself. A refused connection is a sign that the
        peer's process has exited, but only at its current address (``_choose_address``).
        """
        reason, is_refused = None, False
        address, host = self._choose_address(peer), ""
        self._failed_attempts[peer] += 1

        def on_identified() -> None:
            """Stop counting the attempt as failed, and exempt the peer's next inbound connection from throttling."""
            self._failed_attempts[peer] -= 1
            self._budget.add_exemption(host)  # the peer will connect from this host too

        self.table.on_connecting(peer)
        try:
            with trio.fail_after(limits.PEER_HANDSHAKE_MS / 1000):
                stream = await connect(address, self._client_tls)
            connection = self.table.on_connected(peer)
            connection.on_identified, host = on_identified, stream.host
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
        """Return the address at which to try ``peer`` next.

        That is normally the peer's current address. In case that address is wrong, every second attempt after a failure
        uses the address that the peer had when this node started.
        """
        current = self._peers[peer]
        return self._initial_addresses.get(peer, current) if self._failed_attempts[peer] % 2 else current

    async def _serve(self, sock: socket.socket, address: str, limiter: AcceptLimiter, ticket: PreauthTicket) -> None:
        """Run one inbound connection until it closes, and log why it closed.

        Unauthenticated connections share a budget of CPU time. ``ticket`` charges this connection's time to that budget
        until the peer has identified itself.
        """

        def on_identified() -> None:
            """Refund what the connection was charged against the limits for unauthenticated connections."""
            ticket.on_authenticated()
            limiter.on_authenticated()

        with sock, trio.CancelScope() as scope:
            connection = self.table.on_accepted(scope.cancel)
            connection.on_identified = on_identified
            try:
                close_reason = await Metered(ticket, self._handshake_and_run(connection, sock, ticket))
                self._log_close(address, close_reason)
            except trio.TooSlowError:
                self._log_close(address, f"handshake timed out after {limits.PEER_HANDSHAKE_MS} ms")
            except Backpressure as error:
                self._log_close(address, error.message)
            except OSError as error:
                self._log_close(address, describe_error(error))
            finally:
                ticket.close()
                self.table.on_inbound_closed(connection)

    async def _handshake_and_run(self, connection: ConnectionHandle, sock: socket.socket, ticket: PreauthTicket) -> str:
        """Complete the TLS handshake of an inbound connection, run the connection, and return why it ended.

        No work is done until the first bytes have arrived and the CPU budget for unauthenticated connections allows it.
        """
        with trio.fail_after(limits.PEER_HANDSHAKE_MS / 1000):
            await trio.lowlevel.wait_readable(sock)
            await ticket.wait_for_budget()
            stream = await open_stream(sock, self._server_tls)
        return await self._run_connection(connection, stream)

    def _log_close(self, address: str, reason: str) -> None:
        """Log a closed inbound connection. At most one is logged per second, so that a flood cannot fill the disk."""
        now_ms = self._clock.monotonic_ms()
        if now_ms < self._next_log_ms:
            self._suppressed_logs += 1
            return
        self._next_log_ms = now_ms + LOG_INTERVAL_MS
        self._log.info("peer connection closed", address=address, reason=reason, suppressed=self._suppressed_logs)
        self._suppressed_logs = 0

    async def _run_connection(self, connection: ConnectionHandle, stream: PeerStream) -> str:
        """Run a connection's reader and writer until it closes, and return why it closed."""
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
        """Read until the connection closes, and return why it closed."""
        protocol = connection.protocol
        while not protocol.is_closed:
            try:
                await self._receive(connection, stream)
            except ProtocolError as error:
                await writer.send_bye(error.message)
                return error.message
            except EOFError:
                return "the peer closed the connection"
        if protocol.bye_reason is not None:
            return f"the peer rejected this node: {protocol.bye_reason}"
        return (
            "the peer stopped responding" if protocol.peer is not None else "the peer did not identify itself in time"
        )

    async def _receive(self, connection: ConnectionHandle, stream: PeerStream) -> None:
        """Process incoming data until the connection closes, or until its handshake or keepalive deadline must be
        checked.

        A timeout for each read would be expensive, so one timeout covers many reads. Incoming data usually moves the
        deadline later, and the outdated timeout then causes only a harmless extra check (``tick``). The deadline moves
        earlier only when the peer identifies itself or responds to a ping. This method then returns, and the caller
        calls it again.

        Raises ProtocolError for invalid data, and EOFError if the peer closes the stream.
        """
        protocol = connection.protocol
        due_ms = protocol.next_deadline_ms
        with trio.move_on_after(max(0, due_ms - self._clock.monotonic_ms()) / 1000):
            while not protocol.is_closed and protocol.next_deadline_ms >= due_ms:
                data = await stream.receive_some()
                if not data:
                    raise EOFError
                self.table.receive(connection, data)
                connection.flush()
                # Only connections that the peer opened, which have no target, carry messages for this node.
                if connection.target is None:
                    self._on_read()
            return
        protocol.tick()
        connection.flush()


def _describe_cause(error: BaseException) -> str:
    """Describe the underlying error. trio reports only that a stream broke, and keeps the reason in ``__cause__``."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return describe_error(error.__cause__ or error)
