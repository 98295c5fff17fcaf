"""Test support: a scripted broker in trio's event loop, so that a client can run in virtual time."""

import socket
from typing import Any

import trio

from tests.unit.client.fake_broker import Responder
from tq.client.async_client import AsyncClient
from tq.net.connect import ConnectedSocket
from tq.protocol import messages as m
from tq.protocol.connection import NEED_DATA, BrokerConnection, ConnectionClosed


class LoopBroker:
    """A broker on socket pairs. Its response function returns a message, or None for no response.

    Attributes:
        requests: All requests except HELLO, PING and GIVE_UP.
        given_up: The GIVE_UP requests.
        delay_s: The delay before each response.
    """

    def __init__(self, nursery: trio.Nursery, answer: Responder, *, pongs: bool = True) -> None:
        self.requests: list[Any] = []
        self.given_up: list[m.GiveUp] = []
        self.connections = 0
        self.connect_attempts = 0
        self.refusing_hosts: list[str] = []
        self.hanging_hosts: list[str] = []
        self.delay_s = 0.0
        self._nursery = nursery
        self._respond = answer
        self._pongs = pongs
        self._latest_connection: tuple[trio.SocketStream, BrokerConnection]

    async def open(self, address: tuple[str, int]) -> ConnectedSocket:
        """Return the client's end of a new connection."""
        self.connect_attempts += 1
        await trio.lowlevel.checkpoint()
        if address[0] in self.refusing_hosts:
            raise ConnectionRefusedError(111, "Connection refused")
        if address[0] in self.hanging_hosts:
            await trio.sleep_forever()
        client_socket, broker_socket = socket.socketpair()
        self.connections += 1
        self._nursery.start_soon(self._serve, trio.SocketStream(trio.socket.from_stdlib_socket(broker_socket)))
        client_socket.setblocking(False)
        return ConnectedSocket(client_socket, None)

    def push(self, *messages: m.Message) -> None:
        """Send messages on the newest connection in a single write."""
        stream, connection = self._latest_connection
        self._nursery.start_soon(stream.send_all, b"".join(map(connection.send, messages)))

    async def _serve(self, stream: trio.SocketStream) -> None:
        connection = BrokerConnection()
        self._latest_connection = (stream, connection)
        async with stream:
            while True:
                event = connection.next_event()
                if event is NEED_DATA:
                    try:
                        connection.receive_data(await stream.receive_some())
                    except trio.BrokenResourceError:
                        return
                elif isinstance(event, ConnectionClosed):
                    return
                else:
                    await self._reply(stream, connection, event)

    async def _reply(self, stream: trio.SocketStream, connection: BrokerConnection, request: Any) -> None:
        response: Any
        if isinstance(request, m.Hello):
            response = m.HelloReply(request.rid, 1, [], {}, 1_000, b"C" * 16, "n1", None, "tq/fake", 0)
        elif isinstance(request, m.Ping):
            response = m.PingReply(request.rid, 1) if self._pongs else None
        elif isinstance(request, m.GiveUp):
            self.given_up.append(request)
            response = m.GiveUpReply(request.rid)
        else:
            self.requests.append(request)
            if self.delay_s:
                await trio.sleep(self.delay_s)
            response = self._respond(request)
        if response is not None:
            try:
                await stream.send_all(connection.send(response))
            except trio.BrokenResourceError:
                return


class LoopClock:
    """A clock that follows trio's time, which may be virtual."""

    def monotonic_ms(self) -> int:
        return int(trio.current_time() * 1000)

    def monotonic_s(self) -> float:
        return trio.current_time()

    def wall_ms(self) -> int:
        return 1_700_000_000_000 + self.monotonic_ms()


class LoopClient(AsyncClient):
    def __init__(self, broker: LoopBroker, brokers: str = "a", **more: Any) -> None:
        self._open_socket = broker.open  # type: ignore[method-assign, assignment]
        super().__init__(brokers, clock=LoopClock(), **more)
