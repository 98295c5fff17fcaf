"""A client listener on a loopback socket, and a client for it."""

import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import attrs
import trio
import trio.testing

from tests.unit.broker.rig import CONFIG, BrokerRig
from tq import config
from tq.broker.server import listen
from tq.broker.server.addresses import open_listeners
from tq.broker.server.connection_limits import ConnectionLimits
from tq.broker.server.tls import ClientTls
from tq.devserver.ports import find_free_ports
from tq.errors import from_wire
from tq.protocol import messages as m
from tq.protocol.connection import NEED_DATA, ClientConnection, ConnectionClosed
from tq.raft import driver


def free_port() -> int:
    return find_free_ports(1)[0]


def open_listener(port: int) -> socket.socket:
    (listener,) = open_listeners("node.listen", f"127.0.0.1:{port}")
    return listener


class Client:
    """A simple trio client that sends one request and waits for its reply."""

    def __init__(self, stream: trio.abc.Stream) -> None:
        self.stream: Any = stream
        self.protocol = ClientConnection()
        self.rid = 0
        self.answers: dict[int | None, Any] = {}

    async def send(self, kind: type[m.Message], *fields: Any) -> int:
        self.rid += 1
        await self.stream.send_all(self.protocol.send(kind(self.rid, *fields)))
        return self.rid

    async def receive(self) -> bool:
        """Receive the next data. Return False at the end of the stream."""
        data = await self.stream.receive_some(65_536)
        self.protocol.receive_data(data)
        while (event := self.protocol.next_event()) is not NEED_DATA:
            if isinstance(event, ConnectionClosed):
                return False
            self.answers[getattr(event, "rid", -1)] = event
        return True

    async def answer(self, rid: int | None) -> Any:
        while rid not in self.answers:
            if not await self.receive():
                break
        reply = self.answers[rid]
        if isinstance(reply, m.ErrorReply):
            raise from_wire(reply.error)
        return reply

    async def call(self, kind: type[m.Message], *fields: Any) -> Any:
        return await self.answer(await self.send(kind, *fields))

    async def until_closed(self) -> None:
        try:
            while await self.receive():
                pass
        except trio.BrokenResourceError:
            pass


@attrs.frozen
class Running:
    rig: BrokerRig
    port: int
    nursery: trio.Nursery
    streams: list[Any] = attrs.field(factory=list)

    async def connect(self, *, hello: bool = True, port: int = 0) -> Client:
        client = Client(await trio.open_tcp_stream("127.0.0.1", port or self.port))
        self.streams.append(client.stream)
        if hello:
            await client.call(m.Hello, 1, 1, "test")
        return client


@asynccontextmanager
async def running(
    settings: config.Config = CONFIG, tls: ClientTls | None = None, room: ConnectionLimits | None = None
) -> AsyncIterator[Running]:
    rig = BrokerRig(settings=settings)
    broker = rig.broker
    port = free_port()
    listener = open_listener(port)
    with listener:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                driver.run, rig.node, broker.before_turn, broker.on_committed, broker.on_role, broker.on_reads
            )
            nursery.start_soon(listen.accept_clients, broker, [listener], nursery, room, tls)
            run = Running(rig, port, nursery)
            try:
                yield run
            finally:
                for stream in run.streams:
                    stream.socket.close()
                nursery.cancel_scope.cancel()


async def eventually(is_so: Callable[[], bool]) -> None:
    with trio.fail_after(5):
        while not is_so():
            await trio.sleep(0.001)
