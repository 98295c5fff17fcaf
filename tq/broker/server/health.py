"""A small HTTP listener of its own: ``/metrics``, ``/health/live``, ``/health/ready``.

Apart from the clients' port, so that a full broker can still be looked at. live: the loop turns. ready: this node
knows a leader and serves.

Where clients need a key, a stranger learns yes or no from ``/health``, and nothing else. Where the node has a
certificate, it speaks HTTP and HTTPS here, told apart by the first byte: probes and scrapers are set up by different
people.
"""

from __future__ import annotations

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
"""As each HELLO does, and no request of HTTP."""
WRONG_PORT_REPLY = encode(
    ErrorReply(
        None,
        to_wire(
            Unsupported("this port serves only /metrics and /health. Connect clients to the address in node.listen")
        ),
    )
)

HttpResponse = tuple[int, str, bytes]
"""Status, content type, body."""
Routes = dict[str, Callable[[QueueScope], HttpResponse | Generator[None, None, HttpResponse]]]
"""Path to what answers it, to somebody who sees these queues: at once, or in pieces between which others are served."""


@attrs.define
class HealthEndpoints:
    """
    Attributes:
        tls: None: there is no certificate.
        sees: which queues who shows this key, or none, may read of; None: he may read nothing.
    """

    routes: Routes
    tls: ClientTls | None = None
    visible_queues: Callable[[str | None], QueueScope | None] = lambda _key: ALL_QUEUES


async def serve_health(listener: socket.socket, pages: HealthEndpoints, visitors: HealthConnections) -> None:
    """Answer GET and HEAD requests until cancelled; one request a connection."""
    async with trio.open_nursery() as nursery:
        while True:
            for sock, _address in await accept(listener):
                if not await visitors.make_room():
                    sock.close()
                    continue
                scope = trio.CancelScope(deadline=trio.current_time() + IO_TIMEOUT_S)
                visitors.add(scope)
                nursery.start_soon(_serve_connection, SocketTransport(sock), pages, visitors, scope)


class HealthConnections:
    """Who is connected, each by the scope of its task. At the bound, who has asked for nothing yet has to go."""

    def __init__(self, limit: int = CONNECTIONS_MAX) -> None:
        self._limit = limit
        self._idle: dict[trio.CancelScope, None] = {}  # the oldest first
        self._active: set[trio.CancelScope] = set()

    async def make_room(self) -> bool:
        if len(self._idle) + len(self._active) < self._limit:
            return True
        if not self._idle:
            return False
        next(iter(self._idle)).cancel()
        while len(self._idle) + len(self._active) >= self._limit:
            await trio.lowlevel.checkpoint()  # until it has closed its socket
        return True

    def add(self, scope: trio.CancelScope) -> None:
        self._idle[scope] = None

    def mark_active(self, scope: trio.CancelScope) -> None:
        del self._idle[scope]
        self._active.add(scope)

    def remove(self, scope: trio.CancelScope) -> None:
        self._idle.pop(scope, None)
        self._active.discard(scope)


async def _serve_connection(
    way: SocketTransport, pages: HealthEndpoints, visitors: HealthConnections, scope: trio.CancelScope
) -> None:
    try:
        with scope:
            await _handle_request(way, pages, visitors, scope)
    except (OSError, h11.RemoteProtocolError):
        pass  # a peer that went away or does not speak HTTP is owed nothing
    finally:
        way.close()
        visitors.remove(scope)


async def _handle_request(
    way: SocketTransport, pages: HealthEndpoints, visitors: HealthConnections, scope: trio.CancelScope
) -> None:
    """It has STEP_S for its request, and for each part of the answer that it takes."""
    http = h11.Connection(h11.SERVER, max_incomplete_event_size=READ_BYTES)
    await trio.lowlevel.wait_readable(way.socket)
    context = None if pages.tls is None else pages.tls.context
    begun = await way.negotiate(context, READ_BYTES) or await way.receive(READ_BYTES)
    if begun.startswith(TQ_FRAME_PREFIX):
        await way.send_all(WRONG_PORT_REPLY)
        return
    http.receive_data(begun)
    while True:
        event = http.next_event()
        if event is h11.NEED_DATA:
            http.receive_data(await way.receive(READ_BYTES))
        elif isinstance(event, h11.Request):
            break
        else:
            return
    visitors.mark_active(scope)
    scope.deadline = math.inf
    making = _route_request(event, pages)
    status, content_type, body = making if isinstance(making, tuple) else await _run_chunks(making)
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
        await way.send_all(data[start : start + SEND_BYTES])
    way.shutdown_write()


async def _run_chunks(pieces: Generator[None, None, HttpResponse]) -> HttpResponse:
    while True:
        try:
            next(pieces)
        except StopIteration as end:
            return cast("HttpResponse", end.value)
        await trio.lowlevel.checkpoint()


def _route_request(request: h11.Request, pages: HealthEndpoints) -> HttpResponse | Generator[None, None, HttpResponse]:
    if request.method not in (b"GET", b"HEAD"):
        return json_response(405, {"error": "method not allowed. Use GET or HEAD"})
    path = request.target.decode("latin-1").partition("?")[0]
    route = pages.routes.get(path)
    if route is None:
        return json_response(404, {"error": f"path not found. Available paths: {', '.join(sorted(pages.routes))}"})
    seen = pages.visible_queues(_bearer_key(request))
    if seen is not None:
        return route(seen)
    if path.startswith(HEALTH_PREFIX):
        answer = route(ALL_QUEUES)
        assert isinstance(answer, tuple), "health routes must respond immediately"
        return json_response(answer[0], {path.removeprefix(HEALTH_PREFIX): answer[0] == 200})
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
