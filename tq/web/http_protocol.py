"""Chooses the HTTP protocol class for Uvicorn. The one in ``connection_limits.py`` extends Uvicorn's internals."""

import asyncio
import socket
from functools import partial
from typing import Any, Final

import uvicorn
from starlette.responses import Response
lazy from uvicorn.server import ServerState

from tq.runtime.capability import Capability
lazy from tq.web.connection_limits import LimitedHttpProtocol

KEEP_ALIVE_S: Final = 620
"""How long an idle connection stays open. Most load balancers keep one for a minute, and Google's for ten."""


def create_protocol_factory() -> Any:
    """Return the ``http`` option for one Uvicorn server."""
    if not CONNECTION_LIMITS.is_available():
        return "h11"

    return partial(LimitedHttpProtocol, {}, {})  # The sets of new and of idle connections, which all connections share.


async def _probe_connection_limits() -> bool:
    """Serve one request, and return whether its connection goes from new to idle, and can then be closed."""
    new: dict[LimitedHttpProtocol, None] = {}
    idle: dict[LimitedHttpProtocol, None] = {}
    config = uvicorn.Config(Response(), log_config=None, access_log=False, ws="none", http="h11")
    protocol = LimitedHttpProtocol(new, idle, config=config, server_state=ServerState(), app_state={})
    loop = asyncio.get_running_loop()
    server, client = socket.socketpair()
    with client:
        client.setblocking(False)
        transport, _ = await loop.connect_accepted_socket(lambda: protocol, server)
        try:
            was_new = protocol in new and protocol.is_request_due
            await loop.sock_sendall(client, b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
            await loop.sock_recv(client, 1)
            is_idle = protocol in idle and not new and not protocol.is_request_due
            protocol.timeout_keep_alive_handler()
            return was_new and is_idle and protocol.transport.is_closing()
        finally:
            transport.abort()


CONNECTION_LIMITS: Final = Capability(
    "limit HTTP connections that send no request",
    "Such connections stay open, unless a reverse proxy closes them.",
    lambda: asyncio.run(_probe_connection_limits()),
)
