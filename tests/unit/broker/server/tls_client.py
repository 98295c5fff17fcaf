"""TLS connections to a client listener."""

import ssl

import trio
import trio.testing

from tests.unit.broker.server.listener import Client, Running
from tq.protocol import messages as m


async def connect(run: Running, context: ssl.SSLContext) -> Client:
    plain = await trio.open_tcp_stream("127.0.0.1", run.port)
    run.streams.append(plain)
    client = Client(trio.SSLStream(plain, context, server_hostname="127.0.0.1", https_compatible=True))
    await client.call(m.Hello, 1, 1, "test")
    return client
