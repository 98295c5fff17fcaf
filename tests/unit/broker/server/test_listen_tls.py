"""Tests for TLS clients on real sockets, including the errors that each side sees after a mismatch."""

import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path

import attrs
import pytest
import structlog.testing
import trio
import trio.testing

from tests.support.certificates import Signer
from tests.unit.broker.rig import CONFIG, task, task_id
from tests.unit.broker.server.listener import Running, eventually, running
from tests.unit.broker.server.tls_client import connect
from tq import limits
from tq.broker.server.connection_limits import ConnectionLimits
from tq.broker.server.tls import ClientTls
from tq.broker.server.turn_limiter import TurnLimiter
from tq.config import AuthSection, Config, TlsSection
from tq.errors import Unauthenticated, Unsupported
from tq.protocol import messages as m
from tq.protocol.connection import ClientConnection


@pytest.fixture(scope="module")
def signer(tmp_path_factory: pytest.TempPathFactory) -> Signer:
    return Signer(tmp_path_factory.mktemp("signer"))


def settings(pair: tuple[str, str]) -> Config:
    return attrs.evolve(CONFIG, tls=TlsSection(client_cert_file=pair[0], client_key_file=pair[1]))


@asynccontextmanager
async def serving(signer: Signer, *, takes_plain: bool = False) -> AsyncIterator[Running]:
    config = settings(signer.pair("127.0.0.1"))
    async with running(config, ClientTls(config, allows_plaintext=takes_plain)) as run:
        yield run


def handshake(port: int, context: ssl.SSLContext, host: str) -> None:
    """Run a handshake as most clients do, sending an alert if it fails."""
    with socket.create_connection(("127.0.0.1", port)) as sock:
        context.wrap_socket(sock, server_hostname=host)


async def test_task_round_trip_over_tls(signer: Signer) -> None:
    async with serving(signer) as run:
        client = await connect(run, signer.client())
        assert (await client.call(m.SubmitTask, [task(1)])).items == [0]
        assert (await client.call(m.GetTask, task_id(1))).task["state"] == "pending"
        rids = [await client.send(m.Ping) for _ in range(500)]
        for rid in rids:
            await client.answer(rid)


async def test_large_replies_are_written_in_parts(signer: Signer) -> None:
    """Small replies follow large ones, and the client reads late."""
    async with serving(signer) as run:
        client = await connect(run, signer.client())
        payload = bytes(range(256)) * (8 * limits.MIB // 256)
        await client.call(m.SubmitTask, [task(1, payload=payload)])
        rids = [await client.send(m.GetTask, task_id(1)) for _ in range(2)]
        await eventually(lambda: any(c.unsent_bytes for c in run.rig.broker.connections))
        pings = [await client.send(m.Ping) for _ in range(3)]
        for rid in rids:
            assert (await client.answer(rid)).task["payload"] == payload
        for rid in pings:
            await client.answer(rid)
        assert not any(c.unsent_bytes for c in run.rig.broker.connections)


async def test_data_sent_with_the_end_of_the_handshake_is_read(
    signer: Signer, mock_clock: trio.testing.MockClock
) -> None:
    async with serving(signer) as run:
        stream = await trio.open_tcp_stream("127.0.0.1", run.port)
        run.streams.append(stream)
        received, output = ssl.MemoryBIO(), ssl.MemoryBIO()
        tls = signer.client().wrap_bio(received, output, server_hostname="127.0.0.1")
        with pytest.raises(ssl.SSLWantReadError):
            tls.do_handshake()
        while True:
            await stream.send_all(output.read())
            received.write(await stream.receive_some(65_536))
            try:
                tls.do_handshake()
                break
            except ssl.SSLWantReadError:
                pass
        hello = ClientConnection()
        tls.write(hello.send(m.Hello(1, 1, 1, "at once")))
        await stream.send_all(output.read())
        received.write(await stream.receive_some(65_536))
        hello.receive_data(tls.read(65_536))
        assert isinstance(hello.next_event(), m.HelloReply)
        mock_clock.jump(limits.HELLO_TIMEOUT_MS / 1000 + 1)  # The HELLO timeout no longer applies.
        await trio.testing.wait_all_tasks_blocked()
        tls.write(hello.send(m.Ping(2)))
        await stream.send_all(output.read())
        received.write(await stream.receive_some(65_536))
        assert tls.read(65_536)[4] == m.PingReply.TYPE


async def test_close_is_announced_inside_tls(signer: Signer) -> None:
    """After a malformed frame, the client gets the error and then an authenticated close."""
    async with serving(signer) as run:
        client = await connect(run, signer.client())
        await client.stream.send_all(bytes(4))
        await client.until_closed()
        assert "length 0" in str(client.answers[None].error)


# ---- TLS mismatches ------------------------------------------------------------------------------------


async def test_plaintext_at_a_tls_port_is_rejected(signer: Signer) -> None:
    with structlog.testing.capture_logs() as logs:
        async with serving(signer) as run:
            client = await run.connect(hello=False)
            rid = await client.send(m.Hello, 1, 1, "old")
            with pytest.raises(Unsupported, match=r"only TLS.*tqs://"):
                await client.answer(rid)
            await client.until_closed()
    assert any("only TLS" in line.get("error", "") for line in logs)


async def test_port_accepts_both_tls_and_plaintext(signer: Signer) -> None:
    async with serving(signer, takes_plain=True) as run:
        assert (await (await run.connect()).call(m.Ping)).index
        assert (await (await connect(run, signer.client())).call(m.Ping)).index


async def test_only_local_plaintext_clients_are_exempt_from_keys(signer: Signer) -> None:
    """A single node's local clients keep working when it becomes part of a cluster."""
    config = attrs.evolve(settings(signer.pair("127.0.0.1")), auth=AuthSection(required="elsewhere"))
    async with running(config, ClientTls(config, allows_plaintext=True)) as run:
        assert (await (await run.connect()).call(m.SubmitTask, [task(1)])).items == [0]
        with pytest.raises(Unauthenticated):
            await connect(run, signer.client())


async def test_http_request_gets_an_http_response(signer: Signer) -> None:
    async with serving(signer) as run, await trio.open_tcp_stream("127.0.0.1", run.port) as stream:
        await stream.send_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        with trio.fail_after(5):
            answer = b"".join([part async for part in stream])
    assert answer.startswith(b"HTTP/1.1 400 ")
    assert b"node.metrics_listen" in answer


async def test_tls_at_a_plaintext_port_is_rejected(signer: Signer) -> None:
    with structlog.testing.capture_logs() as logs:
        async with running() as run:
            with pytest.raises(trio.BrokenResourceError) as caught:
                await connect(run, signer.client())
    assert "WRONG_VERSION_NUMBER" in str(caught.value.__cause__)
    assert any("received TLS" in line.get("error", "") for line in logs)


@pytest.mark.parametrize("case", ["signer", "expired", "host"])
async def test_certificate_rejection_by_a_client_is_explained(signer: Signer, tmp_path: Path, case: str) -> None:
    old = {"not_after": datetime(2020, 1, 1, tzinfo=UTC)} if case == "expired" else {}
    config = settings(signer.pair("127.0.0.1", **old))
    client = Signer(tmp_path).client() if case == "signer" else signer.client()
    with structlog.testing.capture_logs() as logs:
        async with running(config, ClientTls(config, allows_plaintext=False)) as run:
            with pytest.raises(ssl.SSLCertVerificationError):
                await trio.to_thread.run_sync(
                    handshake, run.port, client, "elsewhere.example" if case == "host" else "127.0.0.1"
                )
            await eventually(lambda: not run.rig.broker.connections)
    reported = " ".join(str(line.get("error")) for line in logs)
    assert {"signer": "TQ_CA_FILE", "expired": "has expired", "host": "host name"}[case] in reported


async def test_disconnect_during_the_handshake_is_harmless(signer: Signer) -> None:
    async with serving(signer) as run:
        for data in (b"", b"\x16", b"\x16\x03\x01\x02\x00" + bytes(100), b"\x16" * 5_000):
            with socket.create_connection(("127.0.0.1", run.port)) as sock:
                sock.sendall(data)
        await eventually(lambda: not run.rig.broker.connections)
        assert await connect(run, signer.client())


async def test_eviction_during_the_handshake_is_harmless(signer: Signer, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its socket is closed while its handshake waits for a turn."""
    is_waiting, may_continue = trio.Event(), trio.Event()

    async def wait(_limiter: TurnLimiter, *, is_new_client: bool = False) -> None:
        is_waiting.set()
        await may_continue.wait()

    output = ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        signer.client().wrap_bio(ssl.MemoryBIO(), output, server_hostname="127.0.0.1").do_handshake()
    config = settings(signer.pair("127.0.0.1"))
    async with running(
        config, ClientTls(config, allows_plaintext=False), ConnectionLimits(10, handshakes_max=1)
    ) as run:
        monkeypatch.setattr(TurnLimiter, "wait", wait)
        unauthenticated = await run.connect(hello=False)
        await unauthenticated.stream.send_all(output.read())
        await is_waiting.wait()
        await run.connect(hello=False)
        await unauthenticated.until_closed()
        may_continue.set()
        assert await connect(run, signer.client())


async def test_abandoned_connection_gets_no_handshake(signer: Signer) -> None:
    output = ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        signer.client().wrap_bio(ssl.MemoryBIO(), output, server_hostname="127.0.0.1").do_handshake()
    async with serving(signer) as run:
        with socket.create_connection(("127.0.0.1", run.port)) as sock:
            sock.sendall(output.read())
            sock.shutdown(socket.SHUT_WR)
            assert await trio.to_thread.run_sync(sock.recv, 1) == b""
