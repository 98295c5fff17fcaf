"""Tests for the order in which a client tries addresses."""

import socket
from collections.abc import Iterator

import pytest

from tests.unit.client.fake_broker import FakeBroker, reply_created
from tq.auth import api_keys
from tq.errors import ConfigError
from tq.net.connect import ATTEMPT_DELAY_MS, AddressInfo, ConnectedSocket, connect_steps, run_blocking
from tq.net.options import ConnectionOptions
from tq.sim.random import SeededRandom

ADDRESS = ("broker.test", 7)


def place(sock: socket.socket, family: int = socket.AF_INET) -> AddressInfo:
    return (family, socket.SOCK_STREAM, 6, "", sock.getsockname())


@pytest.fixture
def listener() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as sock:
        yield sock


@pytest.fixture
def deaf() -> Iterator[socket.socket]:
    """An address that never accepts, because its listen backlog is full."""
    with socket.create_server(("127.0.0.1", 0), backlog=0) as sock, socket.socket() as first, socket.socket() as second:
        for one in (first, second):
            one.setblocking(False)
            one.connect_ex(sock.getsockname())
        yield sock


def test_next_address_is_tried_after_250_ms(deaf: socket.socket, listener: socket.socket) -> None:
    steps = connect_steps(ConnectionOptions("here"), ADDRESS, [place(deaf), place(listener)])
    wait = next(steps)
    assert (len(wait.writing), wait.timeout_ms) == (1, ATTEMPT_DELAY_MS)
    wait = steps.send([])  # the timeout has expired
    assert (len(wait.writing), wait.timeout_ms) == (2, None), "the first one goes on"
    taken = wait.writing[1]
    with pytest.raises(StopIteration) as done:
        steps.send([taken])
    assert done.value.value == ConnectedSocket(taken, None)
    assert wait.writing[0].fileno() == -1, "the other one is closed"
    taken.close()


def test_refused_address_causes_no_delay(listener: socket.socket) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))  # bound but not listening
        sock, _auth = run_blocking(
            connect_steps(ConnectionOptions("here"), ADDRESS, [place(closed), place(listener)]), ATTEMPT_DELAY_MS // 2
        )
        assert sock.getpeername() == listener.getsockname()
        sock.close()
        with pytest.raises(ConnectionRefusedError):
            run_blocking(connect_steps(ConnectionOptions("here"), ADDRESS, [place(closed)]), 5_000)


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="this machine has no IPv6")
def test_address_families_alternate(deaf: socket.socket) -> None:
    """A network that lacks one address family must not cause a delay for each address of that family."""
    with socket.create_server(("::1", 0), family=socket.AF_INET6) as other:
        steps = connect_steps(
            ConnectionOptions("here"), ADDRESS, [place(deaf), place(deaf), place(other, socket.AF_INET6)]
        )
        next(steps)
        assert [sock.family for sock in steps.send([]).writing] == [socket.AF_INET, socket.AF_INET6]
        steps.close()


def test_close_interrupts_connect(deaf: socket.socket) -> None:
    client_socket, server_socket = socket.socketpair()
    server_socket.send(b"x")
    with client_socket, server_socket, pytest.raises(TimeoutError, match="cancelled"):
        run_blocking(
            connect_steps(ConnectionOptions("here"), ADDRESS, [place(deaf)]),
            60_000,
            (client_socket.fileno(), lambda: True),
        )


def test_api_key_is_not_sent_to_remote_host_without_tls(
    listener: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Elsewhere(socket.socket):
        def getpeername(self) -> tuple[str, int]:
            return "192.0.2.7", 7

    monkeypatch.setattr(socket, "socket", Elsewhere)
    key = api_keys.new(SeededRandom(1)).text
    with pytest.raises(ConfigError, match=r"plain text.*tqs://broker\.test:7"):
        run_blocking(connect_steps(ConnectionOptions("here", api_key=key), ADDRESS, [place(listener)]), 5_000)
    for access in (ConnectionOptions("here", api_key=key, insecure=True), ConnectionOptions("here")):
        run_blocking(connect_steps(access, ADDRESS, [place(listener)]), 5_000).socket.close()


def test_api_key_is_sent_to_localhost_without_tls() -> None:
    key = api_keys.new(SeededRandom(1)).text
    with FakeBroker(reply_created) as broker:
        host, port = broker.address.split(":")
        with socket.socket() as sock:
            sock.connect((host, int(port)))
            ConnectionOptions("here", api_key=key).check_plaintext_allowed(sock, (host, int(port)))
