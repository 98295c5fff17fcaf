"""A broker with a low file descriptor limit and more connections than that limit."""

import socket

from tests.integration.cluster.processes import SHORT_LEASES, Broker, Sandbox
from tq import Client
from tq.protocol import messages as m
from tq.protocol.connection import ClientConnection

FILES = 100
SILENT = 300


def make_limited_broker(sandbox: Sandbox, files: int) -> Broker:
    broker = sandbox.broker({**SHORT_LEASES, "storage": {"log_keep_bytes": 4 << 20}})
    broker.argv = ["sh", "-c", f'ulimit -n {files} && exec "$0" "$@"', *broker.argv]
    return broker


def test_idle_connections_do_not_block_clients(sandbox: Sandbox) -> None:
    """Half of the idle connections send nothing, and half send only HELLO. Meanwhile, the log needs new files."""
    broker = make_limited_broker(sandbox, FILES)
    broker.start_ready()
    silent = []
    try:
        for number in range(SILENT):
            sock = socket.create_connection(broker.address.split(":"), timeout=5)
            if number % 2:
                sock.sendall(ClientConnection().send(m.Hello(1, 1, 1, "silent")))
            silent.append(sock)
        with Client(broker.address, timeout=20) as client:
            for _ in range(8):  # With these settings, a log segment holds one megabyte.
                client.submit("t", b"x" * (1 << 19), queue="q")
            assert client.stats()["connections"] < FILES
        assert broker.is_ready()
    finally:
        for sock in silent:
            sock.close()
    assert broker.stop() == 0


def test_insufficient_descriptor_limit_is_reported_at_startup(sandbox: Sandbox) -> None:
    broker = make_limited_broker(sandbox, 40)
    broker.start()
    assert broker.wait(20) == 1
    assert "`ulimit -n`" in broker.tail()
