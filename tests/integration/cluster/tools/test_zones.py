"""The imitated availability zones in which tq is compared with RabbitMQ."""

import time

import pytest

from tests.support.fault_injection.machine import Delays, skip_reason
from tests.tools.peers.common import tq
from tests.tools.peers.zones import Counters, Zones, verify_delays
from tq import Client
from tq.devserver.processes import ProcessFailed, Sandbox

NOTHING = Counters(Delays(0, 0), Delays(0, 0))


@pytest.mark.skipif(skip_reason() is not None, reason=str(skip_reason()))
def test_every_write_passes_the_proxy_and_a_slow_sync():
    with Sandbox() as sandbox:
        zones = Zones(sandbox)
        with Client(tq(sandbox, 3, zones)) as client:
            before = zones.read_counters()
            durations_ms = []
            for _ in range(20):
                started = time.monotonic()
                client.submit("echo")
                durations_ms.append((time.monotonic() - started) * 1000)
            delays = verify_delays("tq", before, zones.read_counters(), 20, min(durations_ms))
    # A busy machine can only lengthen the delays, so lower limits are safe to check.
    assert delays.round_trip_ms >= 1
    assert delays.sync_ms >= 2


def test_delays_are_the_means_since_the_start_of_the_run():
    before = Counters(Delays(7, 90_000_000), Delays(3, 50_000_000))
    after = Counters(Delays(47, 112_000_000), Delays(33, 113_000_000))
    assert verify_delays("tq", before, after, 10, 3.5) == pytest.approx((1.1, 2.1, 3.0, 3.5))


@pytest.mark.parametrize(("chunks", "syncs", "fastest_ms"), [(19, 20, 3.0), (20, 19, 3.0), (20, 20, 2.9)])
def test_system_that_bypasses_a_delay_is_rejected(chunks, syncs, fastest_ms):
    with pytest.raises(ProcessFailed):
        verify_delays("tq", NOTHING, Counters(Delays(chunks, 1), Delays(syncs, 1)), 10, fastest_ms)
