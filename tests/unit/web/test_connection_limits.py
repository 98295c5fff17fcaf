"""Limits on connections that send no request, tested with a manually advanced event loop."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
import uvicorn
from uvicorn.server import ServerState

from tq import limits
from tq.web import connection_limits, http_protocol

REQUEST = b"GET / HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n"


class Loop:
    """A fake event loop that handles requests when ``run`` is called."""

    def __init__(self) -> None:
        self._now_s = 0.0
        self._calls: list[tuple[asyncio.TimerHandle, Callable[..., object], tuple[object, ...]]] = []
        self._requests: list[Coroutine[Any, Any, None]] = []
        self._real = asyncio.new_event_loop()

    def call_later(self, delay_s: float, call: Callable[..., object], *arguments: object) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(self._now_s + delay_s, call, arguments, self._real)
        self._calls.append((handle, call, arguments))
        return handle

    def create_task(self, work: Coroutine[Any, Any, None]) -> asyncio.Future[None]:
        self._requests.append(work)
        return self._real.create_future()

    def run(self) -> None:
        while self._requests:
            self._real.run_until_complete(self._requests.pop(0))

    def pass_(self, seconds: float) -> None:
        self._now_s += seconds
        due = [one for one in self._calls if one[0].when() <= self._now_s]
        self._calls = [one for one in self._calls if one not in due]
        for handle, call, arguments in due:
            if not handle.cancelled():
                call(*arguments)

    def close(self) -> None:
        for work in self._requests:
            work.close()
        self._real.close()


class FakeTransport(asyncio.Transport):
    """The transport of one connection."""

    def __init__(self) -> None:
        super().__init__()
        self.is_cut = False

    def write(self, data: object) -> None: ...
    def is_closing(self) -> bool:
        return self.is_cut

    def close(self) -> None:
        self.is_cut = True

    abort = close


class Server:
    def __init__(self) -> None:
        self.loop = Loop()
        config = uvicorn.Config(
            _answer,
            log_config=None,
            http=http_protocol.create_protocol_factory(),
            timeout_keep_alive=http_protocol.KEEP_ALIVE_S,
        )
        config.load()
        self._new: Any = config.http_protocol_class
        self._config, self._state = config, ServerState()

    def connect(self) -> tuple[Any, FakeTransport]:
        visitor = self._new(config=self._config, server_state=self._state, app_state={}, _loop=self.loop)
        visitor.connection_made(transport := FakeTransport())
        return visitor, transport


async def _answer(_scope: Any, _receive: Any, send: Any) -> None:
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"0")]})
    await send({"type": "http.response.body", "body": b""})


@pytest.fixture
def server() -> Any:
    server = Server()
    yield server
    server.loop.close()


@pytest.mark.parametrize("sent", [b"", REQUEST[:-2]])
def test_silent_connection_is_aborted(server: Server, sent: bytes) -> None:
    visitor, transport = server.connect()
    if sent:
        visitor.data_received(sent)
    server.loop.pass_(connection_limits.REQUEST_TIMEOUT_S - 1)
    assert not transport.is_cut
    server.loop.pass_(1)
    assert transport.is_cut


def test_connection_stays_open_while_awaiting_a_response(server: Server) -> None:
    visitor, transport = server.connect()
    visitor.data_received(REQUEST)
    for _ in range(5):
        server.loop.pass_(connection_limits.REQUEST_TIMEOUT_S)
    assert not transport.is_cut


def test_incomplete_later_request_times_out(server: Server) -> None:
    visitor, transport = server.connect()
    visitor.data_received(REQUEST)
    server.loop.run()
    visitor.data_received(REQUEST[:-2])
    server.loop.pass_(connection_limits.REQUEST_TIMEOUT_S)
    assert not transport.is_cut
    server.loop.pass_(connection_limits.REQUEST_TIMEOUT_S)
    assert transport.is_cut


def test_oldest_new_connection_is_evicted(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "HANDSHAKES_MAX", 2)
    (asks, first), (_, second), (gone, third) = (server.connect() for _ in range(3))
    assert [transport.is_cut for transport in (first, second, third)] == [True, False, False]
    gone.connection_lost(None)
    asks, fourth = server.connect()
    asks.data_received(REQUEST)
    _, fifth = server.connect()
    assert [transport.is_cut for transport in (second, fourth, fifth)] == [False, False, False]


def test_keep_alive_outlasts_load_balancers(server: Server) -> None:
    visitor, transport = server.connect()
    visitor.data_received(REQUEST)
    server.loop.run()
    for _ in range(61):
        server.loop.pass_(connection_limits.REQUEST_TIMEOUT_S)
    assert not transport.is_cut
    visitor.data_received(REQUEST)
    server.loop.run()
    server.loop.pass_(http_protocol.KEEP_ALIVE_S)
    assert transport.is_cut


def test_oldest_idle_connection_is_evicted(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "HANDSHAKES_MAX", 2)
    contexts = []

    def ask(visitor: Any) -> None:
        visitor.data_received(REQUEST)
        server.loop.run()

    for again in (None, None, 0):
        if again is not None:
            ask(contexts[again][0])
        contexts.append(server.connect())
        ask(contexts[-1][0])
    assert [transport.is_cut for _visitor, transport in contexts] == [False, True, False], "the first has asked again"


def test_changed_uvicorn_is_used_without_the_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_protocol.CONNECTION_LIMITS, "result", None)
    monkeypatch.delattr(connection_limits.H11Protocol, "timeout_keep_alive_handler")
    with pytest.warns(RuntimeWarning, match="timeout_keep_alive_handler"):
        assert http_protocol.create_protocol_factory() == "h11"
