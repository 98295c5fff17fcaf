"""A small HTTP server for ``/metrics``, ``/health/live`` and ``/health/ready``.

It has its own port, so that a broker at its connection limit can still be monitored. A node is *live* if its event loop
is running, and *ready* if it has a leader and can serve requests.

If API keys are required, a request without one gets only a yes or no from ``/health``. A node with a certificate
accepts both HTTP and HTTPS on this port, distinguished by the first byte, because probes and scrapers are often
configured by different people.
"""

import json
import math
import socket
from collections.abc import Callable, Generator
from typing import Any, cast

import attrs
import h11
import trio

from tq import limits
from tq.auth.api_keys import parse_bearer
from tq.auth.permissions import ALL_QUEUES, QueueScope
from tq.broker.server.tls import ClientTls
from tq.broker.server.transport import SocketTransport
from tq.errors import Unsupported, to_wire
from tq.protocol.codec import encode
from tq.protocol.messages import ErrorReply
from tq.raft.transport.accept_loop import accept

IO_TIMEOUT_S = 5
SEND_BYTES = 64 * limits.KIB
CONNECTIONS_MAX = 32
HEALTH_PREFIX = "/health/"
UNAUTHORIZED = 401
READ_BYTES = 16 * limits.KIB
TQ_FRAME_PREFIX = b"\0"
"""The first byte of every HELLO frame. No HTTP request starts with it."""
WRONG_PORT_REPLY = encode(
    ErrorReply(
        None,
        to_wire(
            Unsupported("this port serves only /metrics and /health. Connect clients to the address in node.listen")
        ),
    )
)


@attrs.frozen
class HttpRequest:
    """The parts of an authorized request that a route needs: the caller's visible queues and the Accept header."""

    visible: QueueScope
    accept: str = ""


HttpResponse = tuple[int, str, bytes]
"""The status code, content type and body."""
Routes = dict[str, Callable[[HttpRequest], HttpResponse | Generator[None, None, HttpResponse]]]
"""The handler for each path. It returns a response directly or in chunks."""


@attrs.define
class HealthEndpoints:
    """The routes and access rules of the health server.

    Attributes:
        tls: The TLS settings, or None if the node has no certificate.
        visible_queues: Returns the queues that an API key, or a request without one, may read. None denies access.
        prepare_key: Calls its second argument when ``visible_queues`` can validate the API key.
    """

    routes: Routes
    tls: ClientTls | None = None
    visible_queues: Callable[[str | None], QueueScope | None] = lambda _key: ALL_QUEUES
    prepare_key: Callable[[str, Callable[[], None]], None] | None = None


async def serve_health(listener: socket.socket, endpoints: HealthEndpoints, connections: HealthConnections) -> None:
    """Serve GET and HEAD requests until cancelled. Each connection carries one request."""
    async with trio.open_nursery() as nursery:
        while True:
            for sock, _address in await accept(listener):
                if not await connections.make_room():
                    sock.close()
                    continue
                scope = trio.CancelScope(deadline=trio.current_time() + IO_TIMEOUT_S)
                connections.add(scope)
                nursery.start_soon(_serve_connection, SocketTransport(sock), endpoints, connections, scope)


class HealthConnections:
    """The open connections, each represented by its task's cancel scope."""

    def __init__(self, limit: int = CONNECTIONS_MAX) -> None:
        self._limit = limit
        self._idle: dict[trio.CancelScope, None] = {}  # Connections without a request yet, oldest first.
        self._active: set[trio.CancelScope] = set()

    async def make_room(self) -> bool:
        """Return whether another connection fits. At the limit, first evict the oldest one that has sent no request."""
        if len(self._idle) + len(self._active) < self._limit:
            return True
        if not self._idle:
            return False
        next(iter(self._idle)).cancel()
        while len(self._idle) + len(self._active) >= self._limit:
            await trio.lowlevel.checkpoint()  # Wait until the evicted task has closed its socket.
        return True

    def add(self, scope: trio.CancelScope) -> None:
        """Register a new connection. It counts as idle, and can be evicted, until it has sent a request."""
        self._idle[scope] = None

    def mark_active(self, scope: trio.CancelScope) -> None:
        """Record that a connection has sent its request, so that it is no longer evicted to make room for another."""
        del self._idle[scope]
        self._active.add(scope)

    def remove(self, scope: trio.CancelScope) -> None:
        self._idle.pop(scope, None)
        self._active.discard(scope)


async def _serve_connection(
    transport: SocketTransport, endpoints: HealthEndpoints, connections: HealthConnections, scope: trio.CancelScope
) -> None:
    """Serve one HTTP request and close the connection. A timeout or an eviction cancels ``scope``."""
    try:
        with scope:
            await _handle_request(transport, endpoints, connections, scope)
    except OSError, h11.RemoteProtocolError:
        pass  # A client that disconnected or sent invalid HTTP needs no response.
    finally:
        transport.close()
        connections.remove(scope)


async def _handle_request(
    transport: SocketTransport, endpoints: HealthEndpoints, connections: HealthConnections, scope: trio.CancelScope
) -> None:
    """Read one HTTP request, with or without TLS, and send its response.

    A tq client that has connected to this port by mistake gets an error in its own protocol. Reading the request, and
    sending each part of the response, may take ``IO_TIMEOUT_S``. Computing the response has no time limit.
    """
    http = h11.Connection(h11.SERVER, max_incomplete_event_size=READ_BYTES)
    await trio.lowlevel.wait_readable(transport.socket)
    context = None if endpoints.tls is None else endpoints.tls.context
    first_bytes = await transport.negotiate(context, READ_BYTES) or await transport.receive(READ_BYTES)
    if first_bytes.startswith(TQ_FRAME_PREFIX):
        await transport.send_all(WRONG_PORT_REPLY)
        return
    http.receive_data(first_bytes)
    while True:
        event = http.next_event()
        if event is h11.NEED_DATA:
            http.receive_data(await transport.receive(READ_BYTES))
        elif isinstance(event, h11.Request):
            break
        else:
            return
    connections.mark_active(scope)
    scope.deadline = math.inf
    if endpoints.prepare_key is not None and (key := _bearer_key(event)) is not None:
        prepared = trio.Event()
        endpoints.prepare_key(key, prepared.set)
        with trio.move_on_after(IO_TIMEOUT_S):  # The broker may stop in the meantime.
            await prepared.wait()
    response = _route_request(event, endpoints)
    # A slow handler returns a generator, which computes the response in chunks so that other tasks can run.
    status, content_type, body = response if isinstance(response, tuple) else await _run_chunks(response)
    headers = [
        ("content-type", content_type),
        ("content-length", str(len(body))),
        ("connection", "close"),
        ("cache-control", "no-store"),
    ]
    if status == UNAUTHORIZED:
        headers.append(("www-authenticate", "Bearer"))
    parts = [http.send(h11.Response(status_code=status, headers=headers))]
    if event.method != b"HEAD":
        parts.append(http.send(h11.Data(data=body)))
    parts.append(http.send(h11.EndOfMessage()))
    data = memoryview(b"".join(part for part in parts if part))
    for start in range(0, len(data), SEND_BYTES):
        scope.deadline = trio.current_time() + IO_TIMEOUT_S
        await transport.send_all(data[start : start + SEND_BYTES])
    transport.shutdown_write()


async def _run_chunks(chunks: Generator[None, None, HttpResponse]) -> HttpResponse:
    """Run a chunked handler to completion, letting other tasks run between its chunks."""
    while True:
        try:
            next(chunks)
        except StopIteration as end:
            return cast("HttpResponse", end.value)
        await trio.lowlevel.checkpoint()


def _route_request(
    request: h11.Request, endpoints: HealthEndpoints
) -> HttpResponse | Generator[None, None, HttpResponse]:
    """Authorize an HTTP request and call the handler for its path.

    A caller without a valid API key gets 401, except on ``/health`` paths. Probes often have no key, so there they get
    the status code and a boolean, without any details.
    """
    if request.method not in (b"GET", b"HEAD"):
        return json_response(405, {"error": "method not allowed. Use GET or HEAD"})
    path = request.target.decode("latin-1").partition("?")[0]
    route = endpoints.routes.get(path)
    if route is None:
        return json_response(404, {"error": f"path not found. Available paths: {', '.join(sorted(endpoints.routes))}"})
    # The queues that the caller may see, or None if the caller is not authorized.
    visible_queues = endpoints.visible_queues(_bearer_key(request))
    if visible_queues is not None:
        accepted = b",".join(value for name, value in request.headers if name == b"accept")
        return route(HttpRequest(visible_queues, accepted.decode("latin-1")))
    if path.startswith(HEALTH_PREFIX):
        response = route(HttpRequest(ALL_QUEUES))
        if not isinstance(response, tuple):
            raise AssertionError("health routes must respond immediately")
        return json_response(response[0], {path.removeprefix(HEALTH_PREFIX): response[0] == 200})
    return json_response(
        UNAUTHORIZED,
        {
            "error": (
                "this endpoint requires an API key with the read permission. Send the header `Authorization: Bearer "
                "tq_...`"
            )
        },
    )


def _bearer_key(request: h11.Request) -> str | None:
    for name, value in request.headers:
        if name == b"authorization" and (key := parse_bearer(bytes(value))) is not None:
            return key
    return None


def json_response(status: int, value: Any) -> HttpResponse:
    return status, "application/json", json.dumps(value).encode() + b"\n"
