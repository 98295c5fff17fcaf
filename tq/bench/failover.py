"""Measures how long a cluster under load accepts no tasks after its leader is killed."""

import time
from collections.abc import Iterator

from tq import Client
from tq.bench.tasks import NOOP
from tq.bench.testbed import BenchCluster
from tq.devserver.processes import Broker, ProcessFailed

WORKERS = 2
SLOTS = 500
FEED_BATCH = 100
WARMUP_SECONDS = 1.0  # Load runs this long before each kill.
LAG_MAX = 200  # A node that is at most this many entries behind counts as caught up.
CAUGHT_UP_SECONDS_MAX = 60.0
LOAD_SECONDS = 3_600.0  # Longer than the benchmark. The load stops when the cluster is closed.


def measure_failovers_ms(nodes: int, profile: str, kills: int) -> Iterator[float]:
    """Kill the leader ``kills`` times, and yield the time from each kill until the next submission is accepted."""
    with BenchCluster(nodes, profile) as cluster:
        cluster.start_workers(WORKERS, SLOTS)
        # The "feed" load submits batches of empty tasks as fast as the workers finish them.
        cluster.start_load(cluster.prepare_load("feed", LOAD_SECONDS, batch=FEED_BATCH, type=NOOP))
        for _ in range(kills):
            _wait_caught_up(cluster)
            time.sleep(WARMUP_SECONDS)
            leader = cluster.wait_for_leader()
            with Client(cluster.addresses) as client:
                client.submit(NOOP)  # Connect before the measurement starts.
                killed_at = time.monotonic()
                leader.kill()
                client.submit(NOOP)
                yield (time.monotonic() - killed_at) * 1e3
            leader.start_ready()


def _wait_caught_up(cluster: BenchCluster) -> None:
    """Wait until all nodes have caught up, so that the next kill leaves a quorum.

    Raises ``ProcessFailed`` on timeout.
    """
    deadline = time.monotonic() + CAUGHT_UP_SECONDS_MAX
    while time.monotonic() < deadline:
        nodes = cluster.client.cluster_status()["nodes"]
        if all(node["reachable"] for node in nodes):
            lag = max(node["last"] for node in nodes) - min(node["applied"] for node in nodes)
            if lag <= LAG_MAX and any(node["serving"] for node in nodes):
                return
        time.sleep(0.05)
    raise ProcessFailed(
        f"a node did not catch up within {CAUGHT_UP_SECONDS_MAX:g} s\n{_collect_log_tails(cluster.brokers)}"
    )


def _collect_log_tails(brokers: list[Broker]) -> str:
    return "\n".join(broker.tail(10) for broker in brokers)
