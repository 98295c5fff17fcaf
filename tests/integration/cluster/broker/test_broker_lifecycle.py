"""Broker startup and shutdown under unusual conditions."""

import uuid

import pytest

from tests.integration.cluster.processes import SHORT_LEASES, Sandbox, Wire, eventually
from tq import Client, limits
from tq.protocol import messages as m


@pytest.mark.parametrize("extra_signals", [1, 5])
def test_second_signal_skips_the_wait_but_stops_cleanly(sandbox: Sandbox, extra_signals: int) -> None:
    """A stopping broker normally waits for a client that has not read its responses."""
    broker = sandbox.broker(SHORT_LEASES)
    program = broker.argv.index("-c") + 1
    broker.argv[program] = f"from tq import limits; limits.GRACEFUL_STOP_MS = 3_600_000; {broker.argv[program]}"
    broker.start_ready()
    with Client(broker.address) as client, Wire(broker.address, receive_bytes=64 * limits.KIB) as slow:
        task = client.submit("t", b"x" * limits.PAYLOAD_BYTES_MAX, queue="q")
        for rid in (1, 2, 3):
            slow.send(m.GetTask(rid, uuid.UUID(task.id).bytes, 1))
        assert isinstance(slow.receive(1)[0], m.GetReply)
        broker.terminate()
        eventually("the broker begins to stop", lambda: "broker stopping" in broker.tail(), broker)
        for _ in range(extra_signals):
            broker.terminate()
        assert broker.wait(20) == 0
    assert "stopped" in broker.tail()


def test_broker_works_with_standard_error_closed(sandbox: Sandbox) -> None:
    broker = sandbox.broker(SHORT_LEASES)
    broker.argv = ["sh", "-c", 'exec "$0" "$@" 2>&-', *broker.argv]
    broker.start_ready()
    with Client(broker.address) as client:
        assert client.submit("t", queue="q").outcome == "created"
    assert broker.stop() == 0
