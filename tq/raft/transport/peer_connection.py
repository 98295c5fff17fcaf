"""The protocol state of one connection between two nodes, without I/O: handshake, identification and keepalives.

A connection carries messages in one direction, from the initiator to the acceptor. Only IDENT, keepalive and BYE frames
travel back. Each node connects to every other node, so a pair has two connections and never has to choose between
simultaneous ones.

The driver passes incoming bytes to ``receive``, sends ``data_to_send``, calls ``tick`` at ``next_deadline_ms``, and
closes the socket when ``is_closed`` is true. After a ProtocolError, it sends ``build_bye`` and closes. Messages may be
pushed to ``send_queue`` once ``peer`` is set.
"""

from collections.abc import Callable
from typing import Any

import attrs

from tq import limits
from tq.errors import ProtocolError
from tq.model import cbor
from tq.raft.transport import frames
from tq.raft.transport.frames import MessageReader
from tq.raft.transport.handshake import Handshake, Side
from tq.raft.transport.rollback_tokens import MESSAGE_PREFIX as ROLLBACK_TOKENS_PREFIX
from tq.raft.transport.rollback_tokens import RollbackTokens
from tq.raft.transport.send_queue import SendQueue
from tq.system import Clock, Random

ID_CHARS_MAX = limits.NAME_CHARS_MAX


@attrs.frozen
class Ident:
    """The identity that a node presents to a peer.

    Attributes:
        cluster_id: 16 bytes, or None if the node belongs to no cluster yet.
        incarnation: the 16 bytes that identify its data directory, or None if it has none yet.
        to_id: the node that the sender expects to reach.
        admitted_index: the log entry that admitted the directory, or 0 for an initial member.
        rollback_tokens: the directory's recent tokens. The initiator sends them in a separate message.
        is_token_renewal: the peer has already sent tokens on this connection.
    """

    cluster_id: bytes | None
    node_id: str
    incarnation: bytes | None
    to_id: str
    admitted_index: int = 0
    rollback_tokens: RollbackTokens | None = attrs.field(default=None, eq=False)
    is_token_renewal: bool = attrs.field(default=False, eq=False)

    def encode(self) -> bytes:
        """Return the body of an IDENT frame."""
        fields: list[object] = [self.cluster_id, self.node_id, self.incarnation, self.to_id]
        return cbor.dumps([*fields, self.admitted_index] if self.admitted_index else fields)

    @staticmethod
    def decode(data: bytes) -> Ident:
        """Parse the body of an IDENT frame, in which a peer presents its identity. Raises ProtocolError."""
        try:
            fields: Any = cbor.loads(data)
        except ValueError as error:
            raise ProtocolError(f"a peer sent an IDENT frame that is not valid CBOR: {error}") from error
        match fields:
            case [cluster_id, str(node_id), incarnation, str(to_id), *optional_index] if (
                _is_id(cluster_id)
                and _is_id(incarnation)
                and _is_name(node_id)
                and _is_name(to_id)
                and _is_index(optional_index)
            ):
                return Ident(cluster_id, node_id, incarnation, to_id, *optional_index)
        raise ProtocolError(
            "a peer sent a malformed IDENT frame: expected [cluster_id, node_id, incarnation, to_id] and an optional "
            "index"
        )


def _is_id(value: object) -> bool:
    return value is None or (isinstance(value, bytes) and len(value) == limits.ID_BYTES)


def _is_index(rest: list[object]) -> bool:
    """Return whether the trailing fields of a peer's identity are empty, or are a single positive log index."""
    return not rest or (len(rest) == 1 and type(rest[0]) is int and 0 < rest[0] < 1 << 63)


def _is_name(value: str) -> bool:
    return 0 < len(value) <= ID_CHARS_MAX


@attrs.frozen
class Rejection:
    """The reason why an authenticated peer may not connect.

    Attributes:
        message: the explanation for operators, which both nodes log.
        code: ``frames.REMOVED`` or ``frames.OUTDATED`` if the peer must act on the rejection, otherwise empty.
    """

    message: str
    code: bytes = b""

    def __str__(self) -> str:
        return self.message


PeerValidator = Callable[[Ident], Rejection | None]
"""A callback that returns why an authenticated peer is rejected, or None to accept it."""


class PeerConnection:
    """One end of a connection between two nodes.

    Its validator is called before any message is delivered, and again whenever the peer sends rollback tokens.

    Args:
        ident: this node's identity. ``to_id`` is the target on an outbound connection, and empty on an inbound one.

    Attributes:
        bye_reason: the text of the peer's BYE frame, if it sent one.
        bye_code: the code in that frame: REMOVED, OUTDATED or empty.
    """

    def __init__(
        self, side: Side, ident: Ident, secret: bytes, validate_peer: PeerValidator, clock: Clock, random: Random
    ) -> None:
        self.peer: Ident | None = None  # set once the peer is identified and accepted
        self.send_queue = SendQueue()
        self.is_closed = False
        self.bye_reason: str | None = None
        self.bye_code = b""
        self._has_peer_tokens = False
        self._rejection_code = b""  # Why this node rejected the peer. It is sent in this node's BYE frame.
        self._side = side
        self._ident = ident
        self._validate_peer = validate_peer
        self._clock = clock
        # The exchange that proves that both nodes have the cluster secret. None once it has finished.
        self._handshake: Handshake | None = Handshake(side, secret, random)
        self._reader = MessageReader()
        self._opened_ms = self._last_received_ms = clock.monotonic_ms()
        self._ping_sent_ms: int | None = None
        # The last bytes of the finished handshake, until they are sent.
        self._handshake_output = b""

    # ---- bytes ------------------------------------------------------------------------------------

    def receive(self, data: bytes) -> list[tuple[int, bytes]]:
        """Process incoming bytes, and return the complete (channel, message) pairs. A closed connection returns none.

        Raises:
            ProtocolError: the input is invalid or the peer is rejected. The connection is then closed.
        """
        if self.is_closed:
            return []
        self._last_received_ms = self._clock.monotonic_ms()
        # Any data shows that the peer is alive, so it counts as the response to an outstanding ping.
        self._ping_sent_ms = None
        try:
            if self._handshake is not None:
                data = self._feed_handshake(self._handshake, data)
                if self._handshake is not None:
                    return []
            return self._read(data)
        except ProtocolError:
            self.is_closed = True
            raise

    def data_to_send(self) -> bytes:
        """Remove and return the next bytes to write to the socket. Handshake bytes come before any queued frames."""
        if self._handshake is not None:
            return self._handshake.data_to_send()
        raw, self._handshake_output = self._handshake_output, b""
        return raw + self.send_queue.take()

    @property
    def has_peer_hello(self) -> bool:
        """Whether the peer has sent a valid first handshake message. It may not be authenticated yet."""
        return self._handshake is None or self._handshake.has_peer_hello

    @property
    def last_received_ms(self) -> int:
        """The monotonic time at which data last arrived."""
        return self._last_received_ms

    def send_tokens(self, tokens: RollbackTokens) -> None:
        """Queue the tokens by which the peer checks that this node's data directory is not an older copy.

        Only an outbound connection may send them.
        """
        self.send_queue.push_frame(frames.WHOLE, bytes((frames.CHANNEL_STATUS,)) + tokens.encode())

    @property
    def has_output(self) -> bool:
        """Whether ``data_to_send`` may return any bytes."""
        return self._handshake is not None or self._handshake_output != b"" or not self.send_queue.is_empty

    def build_bye(self, reason: str) -> bytes:
        """Close the connection, and return the last bytes to send. An unauthenticated peer is sent nothing."""
        self.is_closed = True
        if self._handshake is not None:
            return b""
        # Discard the queued frames. The BYE frame holds the reason, followed by a zero byte and a code if the peer must
        # act on a rejection, for example because it was removed from the cluster.
        self.send_queue = SendQueue()
        self.send_queue.push_frame(
            frames.BYE, reason.encode()[: limits.KIB] + (b"\0" + self._rejection_code if self._rejection_code else b"")
        )
        # Any unsent bytes of the finished handshake must precede the frame.
        return self._handshake_output + self.send_queue.take()

    # ---- time -------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Ping a silent peer, and close the connection if the handshake or the keepalive has timed out."""
        now_ms = self._clock.monotonic_ms()
        if self.peer is None:
            self.is_closed = self.is_closed or now_ms - self._opened_ms >= limits.PEER_HANDSHAKE_MS
            return
        silent_ms = now_ms - self._last_received_ms
        if silent_ms >= limits.PEER_SILENCE_MS:
            self.is_closed = True
        elif silent_ms >= limits.PEER_PING_MS and self._ping_sent_ms is None:
            self._ping_sent_ms = now_ms
            self.send_queue.push_frame(frames.PING, now_ms.to_bytes(frames.PING_BYTES))

    @property
    def next_deadline_ms(self) -> int:
        """The monotonic time at which ``tick`` must next run, to send a ping or to time out the connection."""
        if self.peer is None:
            return self._opened_ms + limits.PEER_HANDSHAKE_MS
        # A silent peer is pinged first. If a ping was already sent, the next deadline closes the connection.
        wait_ms = limits.PEER_PING_MS if self._ping_sent_ms is None else limits.PEER_SILENCE_MS
        return self._last_received_ms + wait_ms

    # ---- internals --------------------------------------------------------------------------------

    def _feed_handshake(self, handshake: Handshake, data: bytes) -> bytes:
        """Pass received bytes to the authentication handshake, and return any bytes that arrived after its end."""
        handshake.receive(data)
        if not handshake.is_done:
            return b""
        # Keep the handshake's last bytes, which must be sent before any frame.
        self._handshake_output = handshake.data_to_send()
        self._handshake = None
        if self._side is Side.INITIATOR:
            self.send_queue.push_frame(frames.IDENT, self._ident.encode())
            if self._ident.rollback_tokens is not None:
                self.send_tokens(self._ident.rollback_tokens)
        return handshake.trailing_data

    def _read(self, data: bytes) -> list[tuple[int, bytes]]:
        """Process the frames in ``data``, and return the (channel, message) pairs for the node.

        The peer's first frame must be its identity (IDENT), and BYE closes the connection. A WHOLE frame holds a
        complete message. One kind of message is handled here instead of being returned: the peer's rollback tokens,
        which reveal whether it runs on an older copy of its data directory.
        """
        messages: list[tuple[int, bytes]] = []
        self._reader.receive(data)
        while (frame := self._reader.next()) is not None:
            type_, channel, body = frame
            if type_ == frames.BYE:
                self._handle_bye(body)
                break
            if self.peer is None:
                self._handle_ident(type_, body)
            elif type_ == frames.WHOLE:
                if self._side is Side.INITIATOR:
                    raise ProtocolError(
                        "a peer sent a message in the wrong direction: only the node that opened a connection may "
                        "send messages on it"
                    )
                if channel == frames.CHANNEL_STATUS and body.startswith(ROLLBACK_TOKENS_PREFIX):
                    self._handle_tokens(self.peer, RollbackTokens.decode(body))
                else:
                    messages.append((channel, body))
            elif type_ == frames.PING:
                self.send_queue.push_frame(frames.PONG, body)
            elif type_ == frames.IDENT:
                raise ProtocolError("a peer sent IDENT twice")
        return messages

    def _handle_bye(self, body: bytes) -> None:
        text, _, self.bye_code = body.partition(b"\0")
        self.bye_reason = text.decode(errors="replace")
        self.is_closed = True

    def _handle_tokens(self, peer: Ident, tokens: RollbackTokens) -> None:
        """Validate the peer again, now with its rollback tokens. Raises ProtocolError if it is rejected."""
        self._validate(attrs.evolve(peer, rollback_tokens=tokens, is_token_renewal=self._has_peer_tokens))
        self._has_peer_tokens = True

    def _validate(self, ident: Ident) -> None:
        """Raise ProtocolError if the validator rejects the peer, and keep the rejection's code for the BYE frame."""
        rejection = self._validate_peer(ident)
        if rejection is not None:
            self._rejection_code = rejection.code
            raise ProtocolError(rejection.message)

    def _handle_ident(self, type_: int, body: bytes) -> None:
        """Validate the peer's first frame, which must be its IDENT. An acceptor responds with its own."""
        if type_ != frames.IDENT:
            raise ProtocolError("a peer did not start with an IDENT frame")
        ident = Ident.decode(body)
        # ``to_id`` is the node that the sender of an identity expects to reach.
        if ident.to_id != self._ident.node_id:
            raise ProtocolError(
                f"{ident.node_id} tried to connect to {ident.to_id}, but reached {self._ident.node_id}. Check the "
                "addresses in cluster.peers"
            )
        if self._side is Side.INITIATOR and ident.node_id != self._ident.to_id:
            raise ProtocolError(
                f"expected {self._ident.to_id} at this address, but reached {ident.node_id}. Check the addresses in "
                "cluster.peers"
            )
        self._validate(ident)
        self.peer = ident
        # Only small frames were accepted while the peer was unidentified.
        self._reader.allow_large_frames()
        if self._side is Side.ACCEPTOR:
            own_ident = attrs.evolve(self._ident, to_id=ident.node_id)
            self.send_queue.push_frame(frames.IDENT, own_ident.encode())
