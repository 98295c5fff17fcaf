"""The client end of a connection to a simulated node, and a worker's connection that reconnects automatically.

Bytes travel through the simulator's socket (``tq/sim/client.py``), so the broker's end is the real code. During a
partition they stay buffered, as in a kernel, and are delivered when it heals.
"""

from collections.abc import Callable
from typing import Protocol

from tq.broker.broker import Broker
from tq.errors import TqError
from tq.protocol import messages as m
from tq.protocol.addresses import Address, AddressRotation, backoff_ms
from tq.protocol.connection import ClientConnection, State
from tq.protocol.peer import HELLO_REPLY_TIMEOUT_MS, ConnectionLost, build_hello, expect_hello_reply, receive_messages
from tq.sim.client import SimClient
from tq.sim.host import Host
from tq.system import Random


class ConnectFailed(Exception):
    """A connection attempt failed. The message gives the reason."""


class Network(Protocol):
    """The part of the runtime that a ``ReconnectingConnection`` uses."""

    @property
    def now_ms(self) -> int: ...
    def connect(self, endpoint: str, address: Address) -> SimulatedConnection:
        """Open a connection, or raise ``ConnectFailed``."""
        ...


class SimulatedConnection(SimClient):
    """One connection to a simulated node. No bytes pass while ``is_partitioned`` returns True."""

    def __init__(self, host: Host, broker: Broker, is_partitioned: Callable[[], bool]) -> None:
        # `check_power` raises if the node's simulated power has failed.
        super().__init__(broker, host.name, host.disk.check_power)
        self._is_partitioned = is_partitioned
        self._inbox = bytearray()
        host.clients.append(self)

    # ---- the client's end -----------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        if not self.socket.is_broken:
            self.socket.to_broker += data

    def read(self) -> bytes:
        """Return the bytes that the broker has sent, without waiting.

        Emptying the socket's buffer lets the broker write more, so this repeats until the broker has no more output. No
        new bytes arrive while ``is_reading`` is false, which simulates a client that has stopped reading.
        """
        while self.is_reading and self.take() and not self.is_closed:
            self.connection.flush()
        data = bytes(self._inbox)
        self._inbox.clear()
        return data

    @property
    def is_at_eof(self) -> bool:
        """Whether the connection is closed and the client can tell, which it cannot during a partition."""
        return (self.socket.is_broken or self.is_closed) and not self._is_partitioned()

    # ---- called by the node's host --------------------------------------------------------------------

    @property
    def has_broker_input(self) -> bool:
        return super().has_broker_input and not self._is_partitioned()

    def take(self) -> bool:
        """Move the bytes that the broker has sent to the inbox, and return whether there were any."""
        if self._is_partitioned():
            return False
        data = bytes(self.socket.to_client)
        self.socket.to_client.clear()
        self._inbox += data
        return bool(data)


class ReconnectingConnection:
    """A simulated worker's connection, which performs the handshake and reconnects with backoff.

    Args:
        endpoint: The name of this end, for network partitions.
        client_name: The name to send in HELLO.
        on_hello: Called when a handshake completes.
        on_message: Called with each message after that.
        on_lost: Called when an open connection is lost.
        api_key: The API key to send in HELLO, if any.
    """

    def __init__(
        self,
        network: Network,
        endpoint: str,
        client_name: str,
        addresses: AddressRotation,
        random: Random,
        on_hello: Callable[[m.HelloReply], None],
        on_message: Callable[[m.Message], object],
        on_lost: Callable[[], None],
        api_key: str | None = None,
    ) -> None:
        self.addresses = addresses
        # Whether the broker has accepted the handshake on the current connection.
        self.is_open = False
        self.rejection: Exception | None = None  # The latest permanent rejection.
        self._network = network
        self._endpoint = endpoint
        self._client_name = client_name
        self._auth = None if api_key is None else ["key", api_key]
        self._random = random
        self._on_hello = on_hello
        self._on_message = on_message
        self._on_lost = on_lost
        self._connection: SimulatedConnection | None = None
        self._protocol = ClientConnection()
        self._due_ms = 0  # When to connect next, or the deadline of the handshake.
        # The number of consecutive failures, which determines the backoff.
        self._failures = 0

    def pump(self) -> bool:
        """Connect if the backoff has ended, or else read incoming data. Return whether anything happened.

        The connection is dropped if the broker has closed it, or has not answered the handshake in time.
        """
        if self._connection is None:
            return self._network.now_ms >= self._due_ms and self._connect()
        data = self._connection.read()
        has_handshake_timed_out = not self.is_open and self._network.now_ms >= self._due_ms
        if data:
            self._read(data)
        elif self._connection.is_at_eof or has_handshake_timed_out:
            self.disconnect()
        else:
            return False
        return True

    def send(self, messages: list[m.Message]) -> None:
        """Send messages. Like the real connection, it discards them when it is closed or has received GOAWAY."""
        if self._connection is not None and self._protocol.state is not State.LEAVING:
            self._connection.write(b"".join([self._protocol.send(message) for message in messages]))

    def due_ms(self) -> int | None:
        """Return when to reconnect, or when the handshake in progress times out. Return None once it has succeeded."""
        return self._due_ms if self._connection is None or not self.is_open else None

    def disconnect(self) -> None:
        """Close the connection, and reconnect after a backoff."""
        if self._connection is None:
            return
        self._connection.close()
        self._connection = None
        # `is_open` means that the handshake had succeeded. In that case the backoff starts again from its minimum, and
        # the worker is notified of the loss.
        was_open, self.is_open = self.is_open, False
        self._failures = 1 if was_open else self._failures + 1
        # The random number is the jitter of the backoff.
        self._due_ms = self._network.now_ms + backoff_ms(self._failures, self._random.below(1 << 16))
        if was_open:
            self._on_lost()

    def abort(self) -> None:
        """Reset the connection without a clean shutdown, and discard unread data, as if the worker had been killed."""
        if self._connection is not None:
            self._connection.vanish()

    def _connect(self) -> bool:
        """Try the next address and send HELLO. Return whether the connection was accepted."""
        try:
            self._connection = self._network.connect(self._endpoint, self.addresses.next_address())
        except ConnectFailed:
            self._failures += 1
            self._due_ms = self._network.now_ms + backoff_ms(self._failures, self._random.below(1 << 16))
            return False
        self._protocol = ClientConnection()
        self._due_ms = self._network.now_ms + HELLO_REPLY_TIMEOUT_MS
        self.send([build_hello(self._client_name, self._auth)])
        return True

    def _read(self, data: bytes) -> None:
        connection = self._connection
        try:
            for message in receive_messages(self._protocol, data):
                self._handle_message(message)
                if self._connection is not connection:
                    return
        except ConnectionLost as lost:
            self.disconnect()
            if lost.error is not None:
                raise lost.error from None  # Both ends are tq's own code, so a protocol error is a bug.

    def _handle_message(self, message: m.Message) -> None:
        if self.is_open:
            self._on_message(message)
            return
        try:
            reply = expect_hello_reply(message)
        except TqError as error:
            self.rejection = None if error.retryable else error
            self.addresses.prefer(error.leader, self._network.now_ms)
            self.disconnect()
        else:
            self.is_open = True
            self._on_hello(reply)
