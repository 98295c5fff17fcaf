"""Tests for peer streams on real loopback sockets."""

import socket
import ssl
from collections.abc import AsyncIterator, Awaitable
from contextlib import aclosing, asynccontextmanager

import pytest
import trio
import trio.testing
import trustme

from tq.errors import ProtocolError
from tq.raft.transport.handshake import Handshake, Side
from tq.raft.transport.stream import PeerStream, connect, describe_error, open_stream
from tq.system import RealRandom

LARGE = bytes(range(256)) * 120_000  # more than any kernel buffers


def tls_contexts() -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """Return the server's and the client's TLS context."""
    authority = trustme.CA()
    server = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert("127.0.0.1").configure_cert(server)
    client = ssl.create_default_context()
    authority.configure_trust(client)
    return server, client


@asynccontextmanager
async def joined(is_tls: bool) -> AsyncIterator[tuple[PeerStream, PeerStream]]:
    server_tls, client_tls = tls_contexts() if is_tls else (None, None)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        ends: dict[str, PeerStream] = {}

        async def connect_client() -> None:
            ends["near"] = await connect(listener.getsockname(), client_tls)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(connect_client)
            await trio.lowlevel.wait_readable(listener)
            sock, _address = listener.accept()
            ends["far"] = await open_stream(sock, server_tls)
        async with aclosing(ends["near"]) as near, aclosing(ends["far"]) as far:
            yield near, far


async def received(stream: PeerStream, size: int) -> bytes:
    data = bytearray()
    while len(data) < size:
        part = await stream.receive_some()
        assert part, "the stream ended"
        data += part
    return bytes(data)


@pytest.mark.parametrize("is_tls", [False, True], ids=["plain", "tls"])
async def test_data_arrives_in_order(is_tls: bool) -> None:
    async with joined(is_tls) as (near, far), trio.open_nursery() as nursery:
        sent = near.send_now(LARGE)
        nursery.start_soon(near.send_all, LARGE[sent:])
        with trio.fail_after(60):
            assert await received(far, len(LARGE)) == LARGE


@pytest.mark.parametrize("is_tls", [False, True], ids=["plain", "tls"])
async def test_send_never_blocks(is_tls: bool) -> None:
    async with joined(is_tls) as (near, _remote):
        assert near.send_now(b"entry") == 5
        sent = 0
        while taken := near.send_now(LARGE):
            sent += taken
        assert sent > 0


async def test_peer_close_is_detected() -> None:
    async with joined(False) as (near, far):
        await far.aclose()
        with trio.fail_after(10):
            assert await near.receive_some() == b""


async def test_close_wakes_waiters() -> None:
    async with joined(False) as (near, _remote), trio.open_nursery() as nursery:

        async def wait() -> None:
            with pytest.raises(trio.ClosedResourceError):
                await near.receive_some()

        nursery.start_soon(wait)
        await trio.testing.wait_all_tasks_blocked()
        await near.aclose()
        await near.aclose()


async def test_connection_refused_is_reported(dead_port: int) -> None:
    with pytest.raises(ConnectionRefusedError, match="Connection refused"):
        await connect(("127.0.0.1", dead_port), None)


async def test_a_cancelled_connect_leaves_no_socket() -> None:
    with trio.CancelScope() as scope:
        scope.cancel()
        await connect(("127.0.0.1", 9), None)
    assert scope.cancelled_caught  # a ResourceWarning would be an error


# ---- TLS mismatches --------------------------------------------------------------------------------------


async def reasons(server: ssl.SSLContext | None, client: ssl.SSLContext | None) -> tuple[str, str]:
    """Return the errors that the acceptor and the dialer report."""
    errors = {"server": "", "client": ""}
    with socket.create_server(("127.0.0.1", 0)) as listener:

        async def exchange(name: str, opening: Awaitable[PeerStream]) -> None:
            handshake = Handshake(Side.INITIATOR if name == "client" else Side.ACCEPTOR, b"s" * 32, RealRandom())
            try:
                async with aclosing(await opening) as stream:
                    await stream.send_all(handshake.data_to_send())
                    while data := await stream.receive_some():
                        handshake.receive(data)
            except (OSError, ProtocolError) as error:
                errors[name] = describe_error(error)

        with trio.fail_after(20):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(exchange, "client", connect(listener.getsockname(), client))
                await trio.lowlevel.wait_readable(listener)
                nursery.start_soon(exchange, "server", open_stream(listener.accept()[0], server))
    return errors["server"], errors["client"]


async def test_both_sides_report_tls_mismatch() -> None:
    server, client = tls_contexts()
    for reasons_of_both_sides in (await reasons(server, None), await reasons(None, client)):
        for text in reasons_of_both_sides:
            assert "[tls]" in text


async def test_both_sides_report_unknown_ca() -> None:
    server, _ = tls_contexts()
    _, client = tls_contexts()
    assert await reasons(server, client) == (
        "this node's certificate is not signed by a CA in the peer's tls.ca_file",
        "the peer's certificate is not signed by a CA in this node's tls.ca_file",
    )


async def test_disconnect_during_handshake_is_not_a_tls_error() -> None:
    server, client = tls_contexts()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = listener.getsockname()

        async def cut_after(answer: bytes) -> None:
            await trio.lowlevel.wait_readable(listener)
            with listener.accept()[0] as sock:
                await trio.lowlevel.wait_readable(sock)
                sock.recv(65_536)
                sock.sendall(answer)

        for answer, is_tls in ((b"", False), (b"\x16\x03\x03", True)):  # the start of a TLS record
            async with trio.open_nursery() as nursery:
                nursery.start_soon(cut_after, answer)
                with pytest.raises(OSError, match="closed during the TLS handshake") as cut:
                    await connect(address, client)
            assert ("[tls]" in describe_error(cut.value)) is not is_tls
        with socket.create_connection(address) as near:
            sock = listener.accept()[0]
            near.shutdown(socket.SHUT_WR)
            with pytest.raises(OSError, match="closed during the TLS handshake") as cut:
                await open_stream(sock, server)
            assert "[tls]" not in describe_error(cut.value)
