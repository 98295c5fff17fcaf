"""Tests for the health and metrics server."""

import errno
import json
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from urllib.request import urlopen

import pytest
import trio

from tests.support.certificates import Signer
from tests.unit.broker.server.http_client import exchange, get
from tests.unit.broker.server.listener import free_port, open_listener
from tq import config
from tq.auth.permissions import ALL_QUEUES
from tq.broker.server import health
from tq.broker.server.tls import ClientTls
from tq.errors import from_wire
from tq.protocol.connection import ClientConnection
from tq.protocol.messages import ErrorReply, Hello

ROUTES: health.Routes = {
    "/health/live": lambda _seen: health.json_response(200, {"live": True}),
    "/health/ready": lambda _seen: health.json_response(503, {"ready": False}),
    "/metrics": lambda _seen: (200, "text/plain; version=0.0.4", b"tq_up 1\n"),
}


@asynccontextmanager
async def serving(listener: Any = None, pages: health.HealthEndpoints | None = None) -> AsyncIterator[int]:
    port = free_port()
    with open_listener(port) as real:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                health.serve_health,
                listener(real) if listener else real,
                pages or health.HealthEndpoints(ROUTES),
                health.HealthConnections(),
            )
            yield port
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("path", "status", "body"),
    [
        ("/health/live", 200, {"live": True}),
        ("/health/ready", 503, {"ready": False}),
        ("/health/live?verbose=1", 200, {"live": True}),
    ],
)
async def test_health_endpoints(path, status, body):
    async with serving() as port:
        answer = await exchange(port, get(path))
    head, _, content = answer.partition(b"\r\n\r\n")
    assert head.startswith(f"HTTP/1.1 {status} ".encode())
    assert b"connection: close" in head.lower()
    assert f"content-length: {len(content)}".encode() in head.lower()
    assert json.loads(content) == body


async def test_metrics_are_text():
    async with serving() as port:
        answer = await exchange(port, get("/metrics"))
    assert b"text/plain; version=0.0.4" in answer
    assert answer.endswith(b"\r\n\r\ntq_up 1\n")


async def test_head_has_no_body():
    async with serving() as port:
        answer = await exchange(port, get("/metrics", "HEAD"))
    assert b"content-length: 8" in answer.lower()
    assert answer.endswith(b"\r\n\r\n")


async def test_unknown_paths_and_methods_are_rejected():
    async with serving() as port:
        missing = await exchange(port, get("/nothing"))
        posted = await exchange(port, get("/metrics", "POST"))
    assert missing.startswith(b"HTTP/1.1 404")
    assert b"/health/live" in missing, "the error lists the available paths"
    assert posted.startswith(b"HTTP/1.1 405")


@pytest.mark.parametrize(
    "data",
    [b"\x00\x01\x02\xff" * 10, b"GET\r\n\r\n", b"GET / HTTP/9.9\r\n\r\n", b"A" * 40_000, b"GET /" + b"x" * 40_000],
)
async def test_invalid_requests_are_harmless(data):
    async with serving() as port:
        await exchange(port, data)
        assert (await exchange(port, get("/health/live"))).startswith(b"HTTP/1.1 200")


async def test_silent_connection_is_closed(autojump_clock):
    async with serving() as port:
        stream = await trio.open_tcp_stream("127.0.0.1", port)
        started = trio.current_time()
        async with stream:
            await stream.send_all(b"GET / HT")
            assert await stream.receive_some(100) == b""
        assert trio.current_time() - started == pytest.approx(health.IO_TIMEOUT_S, abs=1)


async def test_early_disconnect_is_harmless():
    async with serving() as port:
        for _ in range(20):
            stream = await trio.open_tcp_stream("127.0.0.1", port)
            await stream.send_all(get("/metrics"))
            await stream.aclose()
        assert (await exchange(port, get("/health/live"))).startswith(b"HTTP/1.1 200")


async def test_request_is_served_although_silent_connections_fill_the_limit():
    """It is served immediately, without waiting for their timeout."""
    async with serving() as port:
        silent = [await trio.open_tcp_stream("127.0.0.1", port) for _ in range(3 * health.CONNECTIONS_MAX)]
        with trio.fail_after(health.IO_TIMEOUT_S / 2):
            assert (await exchange(port, get("/health/live"))).startswith(b"HTTP/1.1 200")
        for stream in silent:
            await stream.aclose()


async def test_slow_response_is_chunked_and_sent_completely(autojump_clock):
    """The connection stays open for as long as the client keeps reading."""
    size, turns = 4_000_000, []

    def long(_seen: Any) -> Any:
        for turn in range(50):
            turns.append(turn)
            yield
        return 200, "text/plain", b"x" * size

    # TCP's flow control runs in real time, so the virtual clock could reach the timeout while data is in transit.
    with socket.create_server("", family=socket.AF_UNIX) as listener:
        listener.setblocking(False)
        endpoints = health.HealthEndpoints({**ROUTES, "/long": long})
        async with (
            serving(lambda _tcp: listener, endpoints),
            await trio.open_unix_socket(listener.getsockname()) as stream,
            await trio.open_unix_socket(listener.getsockname()) as probe,
        ):
            await stream.send_all(get("/long"))
            await probe.send_all(get("/health/live"))
            assert (await probe.receive_some()).startswith(b"HTTP/1.1 200")
            assert len(turns) < 50
            received = 0
            while data := await stream.receive_some(300_000):
                received += len(data)
                await trio.sleep(1)
    assert received > size


async def test_many_concurrent_connections(autojump_clock):
    """Silent connections fill the limit, and the others are served when those are closed."""
    async with serving() as port:
        silent = [await trio.open_tcp_stream("127.0.0.1", port) for _ in range(health.CONNECTIONS_MAX)]
        await trio.sleep(0.1)
        for stream in silent:
            stream.socket.close()
        assert (await exchange(port, get("/health/live"))).startswith(b"HTTP/1.1 200")


@pytest.mark.parametrize("number", [errno.EMFILE, errno.ENFILE, errno.ECONNABORTED])
async def test_server_survives_descriptor_exhaustion(number, autojump_clock):
    class ExhaustedListener:
        def __init__(self, inner: Any) -> None:
            self.inner = inner
            self.refusals = 0

        def fileno(self) -> int:
            return int(self.inner.fileno())

        def accept(self) -> Any:
            if self.refusals < 3:
                self.refusals += 1
                raise OSError(number, "no")
            return self.inner.accept()

    async with serving(ExhaustedListener) as port:
        assert (await exchange(port, get("/health/live"))).startswith(b"HTTP/1.1 200")


# ---- authorization --------------------------------------------------------------------------------------


def closed(knows: str = "tq_key") -> health.HealthEndpoints:
    return health.HealthEndpoints(ROUTES, visible_queues=lambda key: ALL_QUEUES if key == knows else None)


@pytest.mark.parametrize(("path", "status", "body"), [("live", 200, {"live": True}), ("ready", 503, {"ready": False})])
async def test_health_without_a_required_key_is_only_a_boolean(path, status, body, monkeypatch):
    monkeypatch.setitem(
        ROUTES, "/health/ready", lambda _seen: health.json_response(503, {"ready": False, "leader": "n1"})
    )
    async with serving(pages=closed()) as port:
        answer = await exchange(port, get(f"/health/{path}"))
    assert answer.startswith(f"HTTP/1.1 {status} ".encode())
    assert json.loads(answer.partition(b"\r\n\r\n")[2]) == body


async def test_metrics_require_a_key_if_keys_are_required():
    async with serving(pages=closed()) as port:
        refused = await exchange(port, get("/metrics"))
        wrong = await exchange(port, b"GET /metrics HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer other\r\n\r\n")
        supplied = await exchange(port, b"GET /metrics HTTP/1.1\r\nHost: x\r\nAuthorization: bearer tq_key\r\n\r\n")
    for answer in (refused, wrong):
        assert answer.startswith(b"HTTP/1.1 401 ")
        assert b"www-authenticate: Bearer" in answer
        assert b"tq_up" not in answer
    assert supplied.endswith(b"tq_up 1\n")


async def test_http_and_https_share_one_port(tmp_path):
    signer = Signer(tmp_path)
    cert, key = signer.pair("127.0.0.1")
    settings = config.Config(tls=config.TlsSection(client_cert_file=cert, client_key_file=key))
    pages = health.HealthEndpoints(ROUTES, ClientTls(settings, allows_plaintext=False))
    async with serving(pages=pages) as port:
        assert (await exchange(port, get("/health/live"))).startswith(b"HTTP/1.1 200")
        url = f"https://127.0.0.1:{port}/metrics"
        read = await trio.to_thread.run_sync(lambda: urlopen(url, context=signer.client(), timeout=20).read())
    assert read == b"tq_up 1\n"


async def test_tq_client_gets_a_wrong_port_error() -> None:
    client = ClientConnection()
    async with serving() as port:
        client.receive_data(await exchange(port, client.send(Hello(1, 1, 1, "lost"))))
    reply = client.next_event()
    assert isinstance(reply, ErrorReply)
    assert "node.listen" in str(from_wire(reply.error))
