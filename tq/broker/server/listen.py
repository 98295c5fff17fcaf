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
from tq.broker.server.tls import ClientTls, why_refused
from tq.broker.server.transport import SocketTransport
from tq.config import Config, is_here
from tq.errors import Backpressure, ProtocolError, TqError
from tq.protocol.connection import State
from tq.protocol.messages import FOR, GoAway, Hello, Message
from tq.raft.transport.accept_loop import accept
from tq.raft.transport.preauth_throttle import AWAY_PAUSE_S, Measured, Patience, Visit
from tq.util.receive_budget import SMALL_BYTES, Uploads

ACCEPTS_MAX = 64  # before the loop goes on
DEADLINE_MOVE_S = 1.0  # to move a deadline at each read would cost more than the read
LOG_S = 1.0
HTTP_ANSWER: Final = (
    b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close\r\n\r\n"
    b"This port uses the tq protocol, not HTTP. /metrics and /health are at the address in node.metrics_listen.\n"
)
PART_S = 2.0  # for the peer to read why a connection ends, and to close its end


class Owner(framing.Answers, Protocol):
    """Who answers those that connect: ``Broker``, or ``Unformed`` before there is one."""

    config: Config
    connections: dict[Connection, None]
    dirty: dict[Connection, None]

    def take_requests(self, connection: Connection, data: bytes) -> bool: ...
    def release_undelivered(self, session: bytes, grants: list[Any]) -> None: ...
    def connection_refused(self) -> None: ...


async def accept_clients(
    owner: Owner,
    listeners: Sequence[socket.socket],
    nursery: trio.Nursery,
    room: ConnectionLimits | None = None,
    tls: ClientTls | None = None,
) -> None:
    """Accept until cancelled. The connections live on in ``nursery``. room: as the
    configuration says, if it is not given.

    Who comes by the file system is the page of this node. It needs no TLS, and says for whom it asks.
    """
    room = room or ConnectionLimits(owner.config.limits.connections_max)
    uploads = Uploads(trio.Event, trio.current_time)
    door, near = _Door(owner, nursery, room, uploads, tls), _Door(owner, nursery, room, uploads, None, is_near=True)
    async with trio.open_nursery() as accepting:
        accepting.start_soon(uploads.watch, trio.sleep)
        for listener in listeners:
            accepting.start_soon((near if listener.family == socket.AF_UNIX else door).accept, listener)


class _Door:
    """What the connections of one listener have in common."""

    def __init__(
        self,
        owner: Owner,
        nursery: trio.Nursery,
        room: ConnectionLimits,
        uploads: Uploads,
        tls: ClientTls | None,
        *,
        is_near: bool = False,
    ) -> None:
        self.owner = owner
        self.room = room
        self.uploads = uploads
        self.tls = tls
        self.is_near = is_near
        self._count = 0
        self._nursery = nursery
        self.patience = Patience(room.strangers, trio.current_time())
        self._next_log_s = 0.0
        self._unlogged = 0

    def log(self, connection: Connection, event: str, error: str) -> None:
        self._log_warning(connection.peer, event, error, is_known=connection.protocol.state is State.OPEN)

    def _log_warning(self, peer: str, event: str, error: str, *, is_known: bool = False) -> None:
        """Of strangers once a second: whoever knocks without end must not fill the disk."""
        now_s = trio.current_time()
        if not is_known:
            if now_s < self._next_log_s:
                self._unlogged += 1
                return
            self._next_log_s = now_s + LOG_S
        log = structlog.get_logger("tq.connection").bind(node=self.owner.config.node.id, peer=peer)
        log.warning(event, error=error, suppressed=self._unlogged)
        self._unlogged = 0

    def let_in(self, connection: Connection) -> None:
        """Raises Backpressure."""
        try:
            self.room.enter(connection, trio.current_time())
        except TqError as refusal:
            self.refuse(connection, refusal)
            raise
        self.patience.know()

    def refuse(self, connection: Connection, refusal: TqError) -> None:
        self.owner.connection_refused()
        self.log(connection, "client rejected", refusal.message)

    async def accept(self, listener: socket.socket) -> None:
        while True:
            came = await accept(listener, ACCEPTS_MAX)
            opened = [self._open(sock, peer) for sock, peer in came]
            if not all(opened):
                await trio.sleep(AWAY_PAUSE_S)

    def _open(self, sock: socket.socket, peer: str) -> bool:
        """False: it was closed instead."""
        self._count += 1
        peer = peer or f"page {self._count}:0"  # each an address of its own: they are many callers
        if self.room.is_besieged_by(peer):
            sock.close()
            self._log_warning(
                peer, "connection rejected", "too many connections from this address (limits.connections_address_max)"
            )
            return False
        visit = self.patience.visit(peer.rpartition(":")[0], trio.current_time())
        if visit is None:
            sock.close()
            self._log_warning(peer, "connection rejected", "too many connections are arriving that do not authenticate")
            return False
        if not self.is_near:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        way = SocketTransport(sock, is_open=self.tls is None)
        connection = Connection(way, peer, self.owner.dirty, self.owner.release_undelivered)
        connection.is_mute = self.tls is not None
        connection.now_s = trio.current_time
        writer = _Writer(self._nursery, connection, sock)
        connection.wait_for_room = writer.start
        connection.closing = partial(trio.lowlevel.notify_closing, sock)
        self.room.knock(connection)
        self.owner.connections[connection] = None
        self._nursery.start_soon(_serve, self, connection, way, writer, visit)
        return True


class _Greeting:
    """Hears a connection until it is let in; then the owner does."""

    def __init__(self, door: _Door, way: SocketTransport) -> None:
        self._door = door
        self._way = way

    def request(self, connection: Connection, message: Message) -> None:
        if self._door.tls is not None and connection.protocol.state is State.NEGOTIATING:
            try:
                self._door.tls.judge(is_secure=self._way.is_secure)
            except TqError as refusal:
                self._door.refuse(connection, refusal)
                connection.send_error(message.rid, refusal)  # type: ignore[attr-defined]  # HELLO has one
                return
        if isinstance(message, Hello):
            if self._door.is_near:
                connection.peer = message.client.partition(FOR)[2] or connection.peer
            else:
                connection.is_local = not self._way.is_secure and is_here(connection.peer)
        self._door.owner.request(connection, message)

    def flush(self) -> None:
        self._door.owner.flush()


async def _serve(door: _Door, connection: Connection, way: SocketTransport, writer: _Writer, visit: Visit) -> None:
    try:
        await Measured(visit, _converse(door, connection, way, writer, visit))
    except (trio.ClosedResourceError, OSError):
        pass  # the peer is gone, or the broker closed this connection; both end it the same way
    finally:
        connection.close()
        connection.protocol.drop_unread()
        visit.leave()
        door.uploads.end(connection)
        door.room.leave(connection)
        door.owner.connections.pop(connection, None)


async def _converse(door: _Door, connection: Connection, way: SocketTransport, writer: _Writer, visit: Visit) -> None:
    if not connection.is_closed:  # others may have come with it, for which it had to make room
        await _answer(door, connection, way, writer, visit)
    await _part(connection, way, writer)


async def _answer(door: _Door, connection: Connection, way: SocketTransport, writer: _Writer, visit: Visit) -> None:
    """Until the end of the stream, or until this connection must end: then its last word says why."""
    owner = door.owner
    answers: framing.Answers = _Greeting(door, way)
    take: Callable[[Connection, bytes], bool] = partial(framing.take_requests, answers)
    uploads, next_move_s, is_stalled = door.uploads, 0.0, False

    def enter() -> None:
        door.let_in(connection)
        visit.know()
        deadline.deadline = trio.current_time() + limits.IDLE_TIMEOUT_MS / 1000

    def give_up() -> None:
        nonlocal is_stalled
        is_stalled = True
        deadline.cancel()

    connection.enter = enter
    try:
        with trio.move_on_after(limits.HELLO_TIMEOUT_MS / 1000) as deadline:
            await trio.lowlevel.wait_readable(way.socket)
            await visit.turn()
            if connection.is_closed:
                return  # it had to make room meanwhile
            context = None if door.tls is None else door.tls.context
            early = await way.begin(context, limits.SOCKET_READ_BYTES, visit.spend)
            connection.is_mute = False
            while not connection.is_closed:
                if connection.has_more or connection.out_bytes > framing.READ_PAUSE_BYTES:
                    await (trio.lowlevel.checkpoint() if connection.has_more else writer.idle.wait())
                    if not framing.answer_requests(answers, connection):
                        break
                    continue
                data, early = early or await way.receive(uploads.read_bytes(connection)), b""
                if not take(connection, data):
                    break
                came, whole = connection.protocol.unfinished
                if whole > SMALL_BYTES and connection.protocol.state is State.OPEN:
                    deadline.deadline = math.inf
                    turn = uploads.brought(connection, came, whole, give_up)
                    if turn is not None:
                        connection.on_close[uploads] = turn.set
                        await turn.wait()
                        connection.on_close.pop(uploads, None)
                    next_move_s = 0.0
                elif connection in uploads:
                    uploads.end(connection)
                now_s = trio.current_time()
                if now_s >= next_move_s and connection.protocol.state is State.OPEN:
                    next_move_s = now_s + DEADLINE_MOVE_S
                    deadline.deadline = now_s + limits.IDLE_TIMEOUT_MS / 1000
                    answers, take = owner, owner.take_requests
    except SSLError as error:
        door.log(connection, "client TLS handshake failed", why_refused(error))
        return
    except Backpressure as error:
        door.log(connection, "connection closed because of overload", error.message)
        connection.send_error(None, error)
    except ProtocolError as error:
        door.log(connection, "connection closed after a protocol error", error.message)
        if error.detail.get("speaks") == "HTTP":
            way.send(HTTP_ANSWER)
        else:
            connection.send_error(None, error)
    if deadline.cancelled_caught:
        if connection.protocol.state is State.GREETING:
            late = connection.protocol.late_hello()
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


async def _part(connection: Connection, way: SocketTransport, writer: _Writer) -> None:
    """Let the peer read the last word: if the socket were closed with bytes of the
    peer unread, its kernel would drop it."""
    connection.protocol.drop_unread()  # megabytes, it may be, and the connection is known to many until it is collected
    if connection.is_closed or connection.is_mute:
        return
    connection.forget()
    connection.flush()
    with trio.move_on_after(PART_S):
        if not writer.idle.is_set():
            await writer.idle.wait()
        if not connection.is_closed:
            way.end()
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
            while not connection.is_closed and connection.out_bytes:
                await trio.lowlevel.wait_writable(self.socket)
                connection.flush()
        except (trio.ClosedResourceError, OSError):
            connection.close()
        finally:
            self.idle.set()
