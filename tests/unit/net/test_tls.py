"""Tests for clients and workers over TLS on real sockets, including the error for each misconfiguration."""

import socket
import ssl
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

import anyio
import pytest

from tests.support.certificates import Signer
from tests.unit.client.fake_broker import FakeBroker, reply_created
from tq import AsyncClient, Client
from tq.auth import api_keys
from tq.errors import ConfigError, TqError
from tq.model import verify_codes
from tq.net.dns import CachingResolver
from tq.net.options import ConnectionOptions
from tq.net.tls import ClientTls, translate_handshake_error
from tq.protocol import messages as m
from tq.protocol.addresses import parse_one
from tq.protocol.peer import ConnectionLost
from tq.sim.random import SeededRandom
from tq.worker.session.connection import connect
from tq.worker.session.heartbeats import BlockingConnection

KEY = api_keys.new(SeededRandom(1)).text
PAYLOAD = bytes(range(256)) * 40_000  # Larger than a socket buffer


@pytest.fixture(scope="module")
def signer(tmp_path_factory: pytest.TempPathFactory) -> Signer:
    return Signer(tmp_path_factory.mktemp("signer"))


def answer(request: Any) -> Any:
    """Includes data that spans many TLS records."""
    return m.StatsReply(request.rid, 1, {"x": PAYLOAD}) if isinstance(request, m.Stats) else reply_created(request)


def certified(signer: Signer, *hosts: str, **more: Any) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*signer.pair(*(hosts or ("127.0.0.1",)), **more))
    return context


def blocking(brokers: str, **more: Any) -> None:
    with Client(brokers, timeout=20, **more) as client:
        for payload in (b"x", PAYLOAD, b"y"):
            assert client.submit("echo", payload).outcome == "created"
        assert client.stats() == {"x": PAYLOAD}


async def _submits(brokers: str, **more: Any) -> None:
    async with AsyncClient(brokers, timeout=20, **more) as client:
        for payload in (b"x", PAYLOAD, b"y"):
            assert (await client.submit("echo", payload)).outcome == "created"
        assert await client.stats() == {"x": PAYLOAD}


def on(backend: str) -> Callable[..., None]:
    return lambda brokers, **more: anyio.run(partial(_submits, brokers, **more), backend=backend)


def worker(brokers: str, **more: Any) -> None:
    """Covers both of the worker's connections."""
    access, address = ConnectionOptions(brokers, **more), parse_one(brokers.removeprefix("tqs://"))

    async def exchange() -> None:
        connection = await connect(address, access, CachingResolver())
        try:
            await connection.handshake("w")
            connection.send([m.SubmitTask(1, [PAYLOAD])])
            async with anyio.create_task_group() as group:
                group.start_soon(connection.drain_output)
                assert await connection.read() == [m.SubmitReply(1, 10, [0])]
                group.cancel_scope.cancel()
        finally:
            connection.close()

    anyio.run(exchange, backend="trio")
    wire = BlockingConnection(address, access, "w", 20.0, CachingResolver())
    assert wire.request(20.0, m.SubmitTask(1, [PAYLOAD])) == m.SubmitReply(1, 10, [0])
    wire.close()


CONNECTORS = [blocking, on("trio"), on("asyncio"), worker]
each_connector = pytest.mark.parametrize("connector", CONNECTORS, ids=["blocking", "trio", "asyncio", "worker"])


@each_connector
def test_requests_and_api_key_work_over_tls(signer: Signer, connector: Callable[..., None]) -> None:
    with FakeBroker(answer, tls=certified(signer)) as broker:
        connector(f"tqs://{broker.address}", ca_file=signer.ca_file, api_key=KEY)
        assert broker.auths == [["key", KEY]] * (2 if connector is worker else 1)


UNDER_GEVENT = """
import socket, sys
from tq.net.tls import ClientTls
from gevent import monkey
monkey.patch_all()
from tq import Client
from tq.protocol.addresses import parse_one
with Client(sys.argv[1], ca_file=sys.argv[2]) as client:
    print(client.submit("echo").outcome)
address = parse_one(sys.argv[1])
with ClientTls(sys.argv[2]).wrap(socket.create_connection(address, 20), address) as connection:
    connection.do_handshake()
    connection.sendall(bytes(1))  # The search for the leader uses this method.
"""


def test_tls_works_when_gevent_patches_after_the_import(signer: Signer) -> None:
    with FakeBroker(answer, tls=certified(signer)) as broker:
        argv = [sys.executable, "-c", UNDER_GEVENT, broker.address, signer.ca_file]
        assert subprocess.check_output(argv, text=True) == "created\n"


@each_connector
def test_plaintext_api_key_works_on_localhost(connector: Callable[..., None]) -> None:
    with FakeBroker(answer) as broker:
        connector(broker.address, api_key=KEY)
        assert set(map(tuple, broker.auths)) == {("key", KEY)}


@each_connector
@pytest.mark.parametrize(
    ("case", "message"),
    [
        ("signer", "is not signed by a trusted CA.*ca_file="),
        ("expired", "has expired"),
        ("host", "is for another host"),
        ("plain", "does not use TLS.*tqs://"),
    ],
)
def test_tls_mismatch_fails_immediately(
    signer: Signer, tmp_path: Path, connector: Callable[..., None], case: str, message: str
) -> None:
    more = {"not_after": datetime(2020, 1, 1, tzinfo=UTC)} if case == "expired" else {}
    tls = None if case == "plain" else certified(signer, "elsewhere.test" if case == "host" else "127.0.0.1", **more)
    ca_file = Signer(tmp_path).ca_file if case == "signer" else signer.ca_file
    with FakeBroker(answer, tls=tls) as broker, pytest.raises(ConfigError, match=rf"{broker.address}.* {message}"):
        connector(f"tqs://{broker.address}", ca_file=ca_file, api_key=KEY)
    assert broker.auths == [], "the key was not sent"


@pytest.mark.parametrize("scheme", ["tqs", "tq"])
def test_web_server_port_is_detected(scheme: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:

        def serve() -> None:
            with suppress(OSError):
                while True:
                    visitor = server.accept()[0]
                    visitor.recv(10_000)
                    visitor.sendall(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n")
                    visitor.close()

        threading.Thread(target=serve, daemon=True).start()
        brokers = f"{scheme}://127.0.0.1:{server.getsockname()[1]}"
        with Client(brokers, timeout=0.5) as client, pytest.raises(TqError, match="web UI") as caught:
            client.stats()
        assert "running there" not in str(caught.value)
        server.shutdown(socket.SHUT_RDWR)


def test_replaced_ca_is_used_for_next_connection(signer: Signer, tmp_path: Path) -> None:
    """This also holds while the file is being rewritten."""
    ca_file = tmp_path / "ca.pem"
    ca_file.write_text(Path(Signer(tmp_path).ca_file).read_text())
    access = ConnectionOptions("tqs://127.0.0.1:1", ca_file=ca_file)
    with FakeBroker(answer, tls=certified(signer)) as broker:
        for text, is_known in (("", False), (Path(signer.ca_file).read_text(), True), ("half", True)):
            ca_file.write_text(text)
            try:
                BlockingConnection(parse_one(broker.address), access, "w", 20.0, CachingResolver()).close()
            except ConnectionLost:
                assert not is_known
            else:
                assert is_known


def test_heartbeats_report_same_tls_error(signer: Signer, tmp_path: Path) -> None:
    with (
        FakeBroker(answer, tls=certified(signer)) as broker,
        pytest.raises(ConnectionLost, match="not signed by a trusted CA"),
    ):
        BlockingConnection(
            parse_one(broker.address),
            ConnectionOptions("x", ca_file=Signer(tmp_path).ca_file),
            "w",
            20.0,
            CachingResolver(),
        )


def test_peer_port_is_detected(signer: Signer) -> None:
    tls = certified(signer)
    tls.load_verify_locations(signer.ca_file)
    tls.verify_mode = ssl.CERT_REQUIRED  # as between nodes
    ends = socket.socketpair()
    for end in ends:
        end.setblocking(False)
    server = tls.wrap_socket(ends[0], server_side=True, do_handshake_on_connect=False)
    client = ClientTls(signer.ca_file).wrap(ends[1], ("127.0.0.1", 7380))
    with server, client:
        for end in (client, server):
            with pytest.raises(ssl.SSLWantReadError):
                end.do_handshake()
        client.do_handshake()  # the client sees no error yet
        with pytest.raises(ssl.SSLError, match="did not return a certificate"):
            server.do_handshake()
        with pytest.raises(ConnectionError, match=r"between brokers.*node.listen"):
            client.recv(1)


# ---- Certificate advice ----
# The advice for an untrusted certificate depends on where the trusted CAs came from.

REMEDIES = {None: "--ca-file", "system": "system's CAs", "MIIB": "keys rotate"}


@pytest.mark.parametrize("url_ca", REMEDIES)
@pytest.mark.parametrize("code", [*verify_codes.NO_ISSUER, *verify_codes.UNTRUSTED])
def test_advice_covers_the_possible_causes(code: int, url_ca: str | None) -> None:
    error = ssl.SSLCertVerificationError()
    error.verify_code, error.verify_message = code, ""
    advice = str(translate_handshake_error(error, ("a", 1), b"", url_ca=url_ca))
    assert [remedy for remedy in REMEDIES.values() if remedy in advice] == [REMEDIES[url_ca]]
    assert ("intermediate" in advice) == (code in verify_codes.NO_ISSUER)
