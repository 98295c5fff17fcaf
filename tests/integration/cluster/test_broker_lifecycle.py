"""How a broker starts and ends in surroundings that are not quite what it would like."""

from __future__ import annotations

import time

import pytest

from tests.integration.cluster.processes import SHORT_LEASES, Sandbox, Wire, eventually
from tq import Client, limits
from tq.protocol import messages as m


@pytest.mark.parametrize("again", [1, 5])
def test_another_signal_ends_the_waiting_and_nothing_else(ground: Sandbox, again: int) -> None:
    """A client does not read what it asked for: for that a broker waits when it stops."""
    broker = ground.broker(SHORT_LEASES)
    broker.start_ready()
    with Client(broker.address) as client, Wire(broker.address, receive_bytes=64 * limits.KIB) as slow:
        task = client.submit("t", b"x" * limits.PAYLOAD_BYTES_MAX, queue="q")
        for rid in (1, 2, 3):
            slow.send(m.GetTask(rid, task.id, 1))
        slow.receive(1)
        begun = time.monotonic()
        broker.terminate()
        eventually("it stops", lambda: "broker stopping" in broker.tail(), broker)
        for _ in range(again):
            broker.terminate()
        assert broker.wait(20) == 0
        assert time.monotonic() - begun < limits.GRACEFUL_STOP_MS / 2_000
    assert "stopped" in broker.tail()


def test_a_broker_whose_standard_error_is_closed_works(ground: Sandbox) -> None:
    broker = ground.broker(SHORT_LEASES)
    broker.argv = ["sh", "-c", 'exec "$0" "$@" 2>&-', *broker.argv]
    broker.start_ready()
    with Client(broker.address) as client:
        assert client.submit("t", queue="q").outcome == "created"
    assert broker.stop() == 0
