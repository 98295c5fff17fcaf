"""The TCP proxy that injects network faults between nodes."""

import contextlib
import socket
import threading
import time
from collections.abc import Iterator

import pytest

from cluster.tcp_proxy import TcpProxy


class Echo:
    """An echo server that counts its connections."""

    def __init__(self) -> None:
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self.listener.getsockname()[1]}"
        self.connections = 0
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                connection, _ = self.listener.accept()
                self.connections += 1
                threading.Thread(target=self._echo, args=(connection,), daemon=True).start()

    def _echo(self, connection: socket.socket) -> None:
        with connection, contextlib.suppress(OSError):
            while data := connection.recv(1 << 16):
                connection.sendall(data)


@pytest.fixture
def echo() -> Iterator[Echo]:
    echo = Echo()
    yield echo
    echo.listener.close()


@pytest.fixture
def proxy() -> Iterator[TcpProxy]:
    with TcpProxy() as proxy:
        yield proxy


def connect(address: str) -> socket.socket:
    host, _, port = address.rpartition(":")
    return socket.create_connection((host, int(port)), 10)


def round_trip(connection: socket.socket, data: bytes = b"ping") -> bytes:
    connection.sendall(data)
    return receive(connection, len(data))


def receive(connection: socket.socket, count: int) -> bytes:
    received = b""
    while len(received) < count and (chunk := connection.recv(1 << 16)):
        received += chunk
    return received


def is_silent(connection: socket.socket) -> bool:
    connection.settimeout(0.1)
    try:
        connection.recv(1)
    except TimeoutError:
        return True
    finally:
        connection.settimeout(10)
    return False


def test_large_stream_is_forwarded(proxy: TcpProxy, echo: Echo) -> None:
    with connect(proxy.add("a", "b", echo.address)) as connection:
        data = bytes(range(256)) * 8_000
        threading.Thread(target=connection.sendall, args=(data,)).start()
        assert receive(connection, len(data)) == data


def test_closing_one_side_closes_both(proxy: TcpProxy, echo: Echo) -> None:
    connection = connect(proxy.add("a", "b", echo.address))
    assert round_trip(connection) == b"ping"
    connection.shutdown(socket.SHUT_WR)
    assert connection.recv(1) == b""
    connection.close()


def test_cut_link_delays_data_and_connections_until_it_is_healed(proxy: TcpProxy, echo: Echo) -> None:
    address = proxy.add("a", "b", echo.address)
    with connect(address) as old:
        assert round_trip(old) == b"ping"
        proxy.cut("a", "b")
        old.sendall(b"late")
        with connect(address) as new:
            new.sendall(b"new")
            assert is_silent(old)
            assert is_silent(new)
            assert echo.connections == 1
            proxy.heal("a", "b")
            assert (receive(old, 4), receive(new, 3)) == (b"late", b"new")


def test_reset_drops_connections_and_accepts_new_ones(proxy: TcpProxy, echo: Echo) -> None:
    address = proxy.add("a", "b", echo.address)
    with connect(address) as old:
        assert round_trip(old) == b"ping"
        proxy.reset_connections("a", "b")
        with contextlib.suppress(ConnectionResetError):
            assert old.recv(1) == b""
    with connect(address) as new:
        assert round_trip(new) == b"ping"


def test_slow_link_delays_data_without_loss(proxy: TcpProxy, echo: Echo) -> None:
    with connect(proxy.add("a", "b", echo.address)) as connection:
        proxy.slow("a", "b", 0.05)
        started_at = time.monotonic()
        assert round_trip(connection) == b"ping"
        assert time.monotonic() - started_at >= 0.1  # The delay applies in both directions.


def test_node_is_isolated_in_one_or_both_directions(proxy: TcpProxy, echo: Echo) -> None:
    pairs = [("a", "b"), ("b", "a"), ("b", "c"), ("c", "b")]
    with contextlib.ExitStack() as stack:
        connections = {pair: stack.enter_context(connect(proxy.add(*pair, echo.address))) for pair in pairs}

        def check(silent: int) -> None:
            """Check that the first ``silent`` connections are blocked, and that the others respond."""
            for connection in connections.values():
                connection.sendall(b"x")
            assert all(receive(connections[pair], 1) == b"x" for pair in pairs[silent:])
            assert all(is_silent(connections[pair]) for pair in pairs[:silent])

        check(0)
        proxy.isolate("a", into=False)
        check(1)
        proxy.isolate("a")
        check(2)
        proxy.rejoin("a")
        assert [receive(connections[pair], 2 - number) for number, pair in enumerate(pairs[:2])] == [b"xx", b"x"]


def test_unreachable_target_closes_the_connection(proxy: TcpProxy) -> None:
    with connect(proxy.add("a", "b", "127.0.0.1:1")) as connection:
        assert connection.recv(1) == b""
