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
from tq.auth.api_keys import bearer
from tq.auth.permissions import ALL_QUEUES, Queues
from tq.broker.server.tls import ClientTls
from tq.broker.server.transport import SocketTransport
from tq.errors import Unsupported, to_wire
from tq.protocol.codec import encode
from tq.protocol.messages import ErrorReply
from tq.raft.transport.accept_loop import accept

STEP_S = 5
SEND_BYTES = 64 * limits.KIB
CONNECTIONS_MAX = 32
HEALTH = "/health/"
UNAUTHORIZED = 401
READ_BYTES = 16 * limits.KIB
FRAME_BEGINS = b"\0"
"""As each HELLO does, and no request of HTTP."""
FOR_CLIENTS = encode(
    ErrorReply(
        None,
        to_wire(
            Unsupported("this port serves only /metrics and /health. Connect clients to the address in node.listen")
        ),
    )
)

Answer = tuple[int, str, bytes]
"""Status, content type, body."""
Routes = dict[str, Callable[[Queues], Answer | Generator[None, None, Answer]]]
"""Path to what answers it, to somebody who sees these queues: at once, or in pieces between which others are served."""


@attrs.define
class Pages:
    """
    Attributes:
        tls: None: there is no certificate.
        sees: which queues who shows this key, or none, may read of; None: he may read nothing.
    """

    routes: Routes
    tls: ClientTls | None = None
    sees: Callable[[str | None], Queues | None] = lambda _key: ALL_QUEUES


async def serve_health(listener: socket.socket, pages: Pages, visitors: Visitors) -> None:
    """Answer GET and HEAD requests until cancelled; one request a connection."""
    async with trio.open_nursery() as nursery:
        while True:
            for sock, _address in await accept(listener):
                if not await visitors.has_room():
                    sock.close()
                    continue
                scope = trio.CancelScope(deadline=trio.current_time() + STEP_S)
                visitors.come(scope)
                nursery.start_soon(_serve_one, SocketTransport(sock), pages, visitors, scope)


class Visitors:
    """Who is connected, each by the scope of its task. At the bound, who has asked for nothing yet has to go."""

    def __init__(self, most: int = CONNECTIONS_MAX) -> None:
        self._most = most
        self._silent: dict[trio.CancelScope, None] = {}  # the oldest first
        self._answered: set[trio.CancelScope] = set()

    async def has_room(self) -> bool:
        if len(self._silent) + len(self._answered) < self._most:
            return True
        if not self._silent:
            return False
        next(iter(self._silent)).cancel()
        while len(self._silent) + len(self._answered) >= self._most:
            await trio.lowlevel.checkpoint()  # until it has closed its socket
        return True

    def come(self, scope: trio.CancelScope) -> None:
        self._silent[scope] = None

    def ask(self, scope: trio.CancelScope) -> None:
        del self._silent[scope]
        self._answered.add(scope)

    def leave(self, scope: trio.CancelScope) -> None:
        self._silent.pop(scope, None)
        self._answered.discard(scope)


async def _serve_one(way: SocketTransport, pages: Pages, visitors: Visitors, scope: trio.CancelScope) -> None:
    try:
        with scope:
            await _exchange(way, pages, visitors, scope)
    except (OSError, h11.RemoteProtocolError):
        pass  # a peer that went away or does not speak HTTP is owed nothing
    finally:
        way.close()
        visitors.leave(scope)


async def _exchange(way: SocketTransport, pages: Pages, visitors: Visitors, scope: trio.CancelScope) -> None:
    """It has STEP_S for its request, and for each part of the answer that it takes."""
    http = h11.Connection(h11.SERVER, max_incomplete_event_size=READ_BYTES)
    await trio.lowlevel.wait_readable(way.socket)
    context = None if pages.tls is None else pages.tls.context
    begun = await way.begin(context, READ_BYTES) or await way.receive(READ_BYTES)
    if begun.startswith(FRAME_BEGINS):
        await way.send_all(FOR_CLIENTS)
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
    visitors.ask(scope)
    scope.deadline = math.inf
    making = _answer(event, pages)
    status, content_type, body = making if isinstance(making, tuple) else await _made(making)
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
        scope.deadline = trio.current_time() + STEP_S
        await way.send_all(data[start : start + SEND_BYTES])
    way.end()


async def _made(pieces: Generator[None, None, Answer]) -> Answer:
    while True:
        try:
            next(pieces)
        except StopIteration as end:
            return cast("Answer", end.value)
        await trio.lowlevel.checkpoint()


def _answer(request: h11.Request, pages: Pages) -> Answer | Generator[None, None, Answer]:
    if request.method not in (b"GET", b"HEAD"):
        return json_answer(405, {"error": "method not allowed. Use GET or HEAD"})
    path = request.target.decode("latin-1").partition("?")[0]
    route = pages.routes.get(path)
    if route is None:
        return json_answer(404, {"error": f"path not found. Available paths: {', '.join(sorted(pages.routes))}"})
    seen = pages.sees(_key(request))
    if seen is not None:
        return route(seen)
    if path.startswith(HEALTH):
        answer = route(ALL_QUEUES)
        assert isinstance(answer, tuple), "health routes must respond immediately"
        return json_answer(answer[0], {path.removeprefix(HEALTH): answer[0] == 200})
    return json_answer(
        UNAUTHORIZED,
        {
            "error": (
                "this endpoint requires an API key with the read permission. Send the header `Authorization: Bearer "
                "tq_...`"
            )
        },
    )


def _key(request: h11.Request) -> str | None:
    for name, value in request.headers:
        if name == b"authorization" and (key := bearer(bytes(value))) is not None:
            return key
    return None


def json_answer(status: int, value: Any) -> Answer:
    return status, "application/json", json.dumps(value).encode() + b"\n"
