"""A broker whose process may open few files, and more connections than that."""

from __future__ import annotations

import socket

from tests.integration.cluster.processes import SHORT_LEASES, Broker, Sandbox
from tq import Client
from tq.protocol import messages as m
from tq.protocol.connection import ClientConnection

FILES = 100
SILENT = 300


def limited(ground: Sandbox, files: int) -> Broker:
    broker = ground.broker({**SHORT_LEASES, "storage": {"log_keep_bytes": 4 << 20}})
    broker.argv = ["sh", "-c", f'ulimit -n {files} && exec "$0" "$@"', *broker.argv]
    return broker


def test_connections_that_ask_for_nothing_stop_nobody(ground: Sandbox) -> None:
    """Half of them never say HELLO, the others nothing more. The log needs new files meanwhile."""
    broker = limited(ground, FILES)
    broker.start_ready()
    silent = []
    try:
        for number in range(SILENT):
            sock = socket.create_connection(broker.address.split(":"), timeout=5)
            if number % 2:
                sock.sendall(ClientConnection().send(m.Hello(1, 1, 1, "silent")))
            silent.append(sock)
        with Client(broker.address, timeout=20) as client:
            for _ in range(8):  # a segment of the log has one megabyte here
                client.submit("t", b"x" * (1 << 19), queue="q")
            assert client.stats()["connections"] < FILES
        assert broker.is_ready()
    finally:
        for sock in silent:
            sock.close()
    assert broker.stop() == 0


def test_too_few_for_a_broker_are_said_at_its_start(ground: Sandbox) -> None:
    broker = limited(ground, 40)
    broker.start()
    assert broker.wait(20) == 1
    assert "`ulimit -n`" in broker.tail()
