"""The sockets of clients and workers: accept, read, feed requests to the broker, write what it could not write at once.

One task a connection reads; replies are written where they arise (``Connection.flush``), and a second task lives
only while the kernel's buffer is full. Plain non-blocking sockets and trio's readiness, not streams: a stream costs
a task and a checkpoint a message.
"""

from __future__ import annotations

import math
import socket
from collections.abc import Callable, Sequence
from functools import partial
from ssl import SSLError
from typing import Any, Final, Protocol

import structlog
import trio

from tq import limits
from tq.broker.core import framing
from tq.broker.core.connection import Connection
from tq.broker.server.connection_limits import ConnectionLimits
from tq.broker.server.tls import ClientTls, describe_handshake_error
from tq.broker.server.transport import SocketTransport
from tq.config import Config, is_strictly_local
from tq.errors import Backpressure, ProtocolError, TqError
from tq.protocol.connection import State
from tq.protocol.messages import FORWARDED_FOR, GoAway, Hello, Message
from tq.raft.transport.accept_loop import accept
from tq.raft.transport.preauth_throttle import REJECT_PAUSE_S, AcceptLimiter, Metered, PreauthTicket
from tq.util.receive_budget import SMALL_BYTES, ReceiveBudget

ACCEPTS_MAX = 64  # before the loop goes on
DEADLINE_UPDATE_S = 1.0  # to move a deadline at each read would cost more than the read
LOG_INTERVAL_S = 1.0
HTTP_WRONG_PORT_RESPONSE: Final = (
    b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close\r\n\r\n"
    b"This port uses the tq protocol, not HTTP. /metrics and /health are at the address in node.metrics_listen.\n"
)
LINGER_S = 2.0  # for the peer to read why a connection ends, and to close its end


class ConnectionOwner(framing.RequestHandler, Protocol):
    """Who answers those that connect: ``Broker``, or ``Unformed`` before there is one."""

    config: Config
    connections: dict[Connection, None]
    unflushed: dict[Connection, None]

    def receive_data(self, connection: Connection, data: bytes) -> bool: ...
    def release_undelivered(self, session: bytes, grants: list[Any]) -> None: ...
    def on_connection_rejected(self) -> None: ...


async def accept_clients(
    owner: ConnectionOwner,
    listeners: Sequence[socket.socket],
    nursery: trio.Nursery,
    connection_limits: ConnectionLimits | None = None,
    tls: ClientTls | None = None,
) -> None:
    """Accept until cancelled. The connections live on in ``nursery``. room: as the
    configuration says, if it is not given.

    Who comes by the file system is the page of this node. It needs no TLS, and says for whom it asks.
    """
    connection_limits = connection_limits or ConnectionLimits(owner.config.limits.connections_max)
    uploads = ReceiveBudget(trio.Event, trio.current_time)
    door, near = (
        _Listener(owner, nursery, connection_limits, uploads, tls),
        _Listener(owner, nursery, connection_limits, uploads, None, is_unix=True),
    )
    async with trio.open_nursery() as accepting:
        accepting.start_soon(uploads.watch, trio.sleep)
        for listener in listeners:
            accepting.start_soon((near if listener.family == socket.AF_UNIX else door).accept, listener)


class _Listener:
    """What the connections of one listener have in common."""

    def __init__(
        self,
        owner: ConnectionOwner,
        nursery: trio.Nursery,
        room: ConnectionLimits,
        uploads: ReceiveBudget,
        tls: ClientTls | None,
        *,
        is_unix: bool = False,
    ) -> None:
        self.owner = owner
        self.connection_limits = room
        self.uploads = uploads
        self.tls = tls
        self.is_unix = is_unix
        self._count = 0
        self._nursery = nursery
        self.throttle = AcceptLimiter(room.preauth_throttle, trio.current_time())
        self._next_log_s = 0.0
        self._suppressed = 0

    def log(self, connection: Connection, event: str, error: str) -> None:
        self._log_warning(connection.peer, event, error, is_authenticated=connection.protocol.state is State.OPEN)

    def _log_warning(self, peer: str, event: str, error: str, *, is_authenticated: bool = False) -> None:
        """Of strangers once a second: whoever knocks without end must not fill the disk."""
        now_s = trio.current_time()
        if not is_authenticated:
            if now_s < self._next_log_s:
                self._suppressed += 1
                return
            self._next_log_s = now_s + LOG_INTERVAL_S
        log = structlog.get_logger("tq.connection").bind(node=self.owner.config.node.id, peer=peer)
        log.warning(event, error=error, suppressed=self._suppressed)
        self._suppressed = 0

    def admit(self, connection: Connection) -> None:
        """Raises Backpressure."""
        try:
            self.connection_limits.admit(connection, trio.current_time())
        except TqError as refusal:
            self.reject(connection, refusal)
            raise
        self.throttle.on_authenticated()

    def reject(self, connection: Connection, refusal: TqError) -> None:
        self.owner.on_connection_rejected()
        self.log(connection, "client rejected", refusal.message)

    async def accept(self, listener: socket.socket) -> None:
        while True:
            came = await accept(listener, ACCEPTS_MAX)
            opened = [self._open(sock, peer) for sock, peer in came]
            if not all(opened):
                await trio.sleep(REJECT_PAUSE_S)

    def _open(self, sock: socket.socket, peer: str) -> bool:
        """False: it was closed instead."""
        self._count += 1
        peer = peer or f"page {self._count}:0"  # each an address of its own: they are many callers
        if self.connection_limits.is_flooded_by(peer):
            sock.close()
            self._log_warning(
                peer, "connection rejected", "too many connections from this address (limits.connections_address_max)"
            )
            return False
        visit = self.throttle.admit(peer.rpartition(":")[0], trio.current_time())
        if visit is None:
            sock.close()
            self._log_warning(peer, "connection rejected", "too many connections are arriving that do not authenticate")
            return False
        if not self.is_unix:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        way = SocketTransport(sock, is_plaintext=self.tls is None)
        connection = Connection(way, peer, self.owner.unflushed, self.owner.release_undelivered)
        connection.is_handshaking = self.tls is not None
        connection.now_s = trio.current_time
        writer = _Writer(self._nursery, connection, sock)
        connection.on_write_blocked = writer.start
        connection.before_close = partial(trio.lowlevel.notify_closing, sock)
        self.connection_limits.add(connection)
        self.owner.connections[connection] = None
        self._nursery.start_soon(_serve_connection, self, connection, way, writer, visit)
        return True


class _HelloHandler:
    """Hears a connection until it is let in; then the owner does."""

    def __init__(self, door: _Listener, way: SocketTransport) -> None:
        self._listener = door
        self._transport = way

    def handle_request(self, connection: Connection, message: Message) -> None:
        if self._listener.tls is not None and connection.protocol.state is State.NEGOTIATING:
            try:
                self._listener.tls.check_transport(is_secure=self._transport.is_secure)
            except TqError as refusal:
                self._listener.reject(connection, refusal)
                connection.send_error(message.rid, refusal)  # type: ignore[attr-defined]  # HELLO has one
                return
        if isinstance(message, Hello):
            if self._listener.is_unix:
                connection.peer = message.client.partition(FORWARDED_FOR)[2] or connection.peer
            else:
                connection.is_local = not self._transport.is_secure and is_strictly_local(connection.peer)
        self._listener.owner.handle_request(connection, message)

    def flush(self) -> None:
        self._listener.owner.flush()


async def _serve_connection(
    door: _Listener, connection: Connection, way: SocketTransport, writer: _Writer, visit: PreauthTicket
) -> None:
    try:
        await Metered(visit, _read_then_close(door, connection, way, writer, visit))
    except (trio.ClosedResourceError, OSError):
        pass  # the peer is gone, or the broker closed this connection; both end it the same way
    finally:
        connection.close()
        connection.protocol.drop_unread()
        visit.close()
        door.uploads.release(connection)
        door.connection_limits.remove(connection)
        door.owner.connections.pop(connection, None)


async def _read_then_close(
    door: _Listener, connection: Connection, way: SocketTransport, writer: _Writer, visit: PreauthTicket
) -> None:
    if not connection.is_closed:  # others may have come with it, for which it had to make room
        await _read_requests(door, connection, way, writer, visit)
    await _close_gracefully(connection, way, writer)


async def _read_requests(
    door: _Listener, connection: Connection, way: SocketTransport, writer: _Writer, visit: PreauthTicket
) -> None:
    """Until the end of the stream, or until this connection must end: then its last word says why."""
    owner = door.owner
    answers: framing.RequestHandler = _HelloHandler(door, way)
    take: Callable[[Connection, bytes], bool] = partial(framing.receive_data, answers)
    uploads, next_move_s, is_stalled = door.uploads, 0.0, False

    def enter() -> None:
        door.admit(connection)
        visit.on_authenticated()
        deadline.deadline = trio.current_time() + limits.IDLE_TIMEOUT_MS / 1000

    def give_up() -> None:
        nonlocal is_stalled
        is_stalled = True
        deadline.cancel()

    connection.admit = enter
    try:
        with trio.move_on_after(limits.HELLO_TIMEOUT_MS / 1000) as deadline:
            await trio.lowlevel.wait_readable(way.socket)
            await visit.wait_for_turn()
            if connection.is_closed:
                return  # it had to make room meanwhile
            context = None if door.tls is None else door.tls.context
            early = await way.negotiate(context, limits.SOCKET_READ_BYTES, visit.spend)
            connection.is_handshaking = False
            while not connection.is_closed:
                if connection.has_buffered_requests or connection.unsent_bytes > framing.READ_PAUSE_BYTES:
                    await (trio.lowlevel.checkpoint() if connection.has_buffered_requests else writer.idle.wait())
                    if not framing.handle_buffered_requests(answers, connection):
                        break
                    continue
                data, early = early or await way.receive(uploads.next_read_size(connection)), b""
                if not take(connection, data):
                    break
                came, whole = connection.protocol.partial_frame_bytes
                if whole > SMALL_BYTES and connection.protocol.state is State.OPEN:
                    deadline.deadline = math.inf
                    turn = uploads.record_progress(connection, came, whole, give_up)
                    if turn is not None:
                        connection.on_close[uploads] = turn.set
                        await turn.wait()
                        connection.on_close.pop(uploads, None)
                    next_move_s = 0.0
                elif connection in uploads:
                    uploads.release(connection)
                now_s = trio.current_time()
                if now_s >= next_move_s and connection.protocol.state is State.OPEN:
                    next_move_s = now_s + DEADLINE_UPDATE_S
                    deadline.deadline = now_s + limits.IDLE_TIMEOUT_MS / 1000
                    answers, take = owner, owner.receive_data
    except SSLError as error:
        door.log(connection, "client TLS handshake failed", describe_handshake_error(error))
        return
    except Backpressure as error:
        door.log(connection, "connection closed because of overload", error.message)
        connection.send_error(None, error)
    except ProtocolError as error:
        door.log(connection, "connection closed after a protocol error", error.message)
        if error.detail.get("speaks") == "HTTP":
            way.send(HTTP_WRONG_PORT_RESPONSE)
        else:
            connection.send_error(None, error)
    if deadline.cancelled_caught:
        if connection.protocol.state is State.GREETING:
            late = connection.protocol.build_hello_timeout_error()
            door.log(connection, "connection closed because it sent no HELLO", late.message)
            connection.send_error(None, late)
        elif is_stalled:
            stalled = Backpressure(
                "the upload of a large request stalled while other clients were waiting to send theirs. Send the "
                "request again",
                retry_after=1,
            )
            door.log(connection, "connection closed after a stalled upload", stalled.message)
            connection.send_error(None, stalled)
        else:
            door.log(connection, "idle connection closed", "no PING received")
            connection.send(
                GoAway(
                    f"the broker received nothing on this connection for {limits.IDLE_TIMEOUT_MS // 1000} s. Send "
                    "PING to keep a connection open",
                    None,
                )
            )


async def _close_gracefully(connection: Connection, way: SocketTransport, writer: _Writer) -> None:
    """Let the peer read the last word: if the socket were closed with bytes of the
    peer unread, its kernel would drop it."""
    connection.protocol.drop_unread()  # megabytes, it may be, and the connection is known to many until it is collected
    if connection.is_closed or connection.is_handshaking:
        return
    connection.run_close_callbacks()
    connection.flush()
    with trio.move_on_after(LINGER_S):
        if not writer.idle.is_set():
            await writer.idle.wait()
        if not connection.is_closed:
            way.shutdown_write()
        while not connection.is_closed:
            await trio.lowlevel.wait_readable(way.socket)
            if not way.socket.recv(limits.SOCKET_READ_BYTES):
                return


class _Writer:
    """Writes what the socket did not take at once: one task, which lives only while there is something.

    It alone waits for the socket to be writable; the reader waits for ``idle``. Two tasks cannot wait for one socket.
    """

    def __init__(self, nursery: trio.Nursery, connection: Connection, sock: socket.socket) -> None:
        self.socket = sock
        self.idle = trio.Event()
        self.idle.set()
        self._nursery = nursery
        self._connection = connection

    def start(self, _connection: Connection) -> None:
        if self.idle.is_set():
            self.idle = trio.Event()
            self._nursery.start_soon(self._write)

    async def _write(self) -> None:
        connection = self._connection
        try:
            while not connection.is_closed and connection.unsent_bytes:
                await trio.lowlevel.wait_writable(self.socket)
                connection.flush()
        except (trio.ClosedResourceError, OSError):
            connection.close()
        finally:
            self.idle.set()
