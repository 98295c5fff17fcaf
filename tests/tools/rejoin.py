"""Measures how long a wiped node takes to rejoin a three-node cluster, under load and with leader changes.

Run it as ``python -m tests.tools.rejoin``. It needs about five times the store's
size in the temporary directory, and deletes its data afterwards. It exits with 1 if the node needs a second snapshot,
or if a submission takes longer than after the failure of a leader's machine.
"""

import argparse
import itertools
import os
import shutil
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import NamedTuple

from tests.tools.peers.rounds import format_heading, format_row
from tq import Client, TaskSpec
from tq.bench import host_info
from tq.bench.tasks import NOOP, UNHANDLED
from tq.bench.testbed import BenchCluster
from tq.devserver.processes import Broker, ProcessFailed, interrupt_on_sigterm
from tq.errors import TqError

GB = 10**9
FILL_BATCH_BYTES = 2_000_000
LOAD_BATCH = 50
LOAD_PAYLOAD_BYTES = 1_000
PROBE_INTERVAL_S = 0.01
QUIET_S = 20.0
FAILOVERS = 3
FIRST_CHANGE_S = 10.0  # The first leader change is early, so that even a short transfer meets one.
CLIENT_TIMEOUT_S = 120.0
WAIT_S_MAX = 3_600.0
POLL_S = 0.25


class Rejoin(NamedTuple):
    received_s: float
    ready_s: float
    voter_s: float
    changes: int
    changes_in_transfer: int
    snapshots: int
    receiver_cpu_s: float


class Load:
    """Submits batches at a fixed rate, and times a series of single submissions."""

    def __init__(self, addresses: str, rate: int) -> None:
        self._addresses, self._rate = addresses, rate
        self._stop = threading.Event()
        self._latencies: list[float] = []
        self.submitted = 0

    @contextmanager
    def running(self) -> Iterator[None]:
        with ThreadPoolExecutor(2) as pool:
            futures = [pool.submit(self._feed), pool.submit(self._probe)]
            try:
                yield
            finally:
                self._stop.set()
        for future in futures:
            future.result()

    def measure_pause_s(self, action: Callable[[], object]) -> float:
        """Return the longest submission that overlaps with ``action``."""
        first = len(self._latencies)
        action()
        last = len(self._latencies)
        wait(lambda: len(self._latencies) > last + 1, "no submission was accepted")
        return max(self._latencies[first:])

    def _feed(self) -> None:
        payload, due_s = os.urandom(LOAD_PAYLOAD_BYTES), time.monotonic()
        with Client(self._addresses, timeout=CLIENT_TIMEOUT_S) as client:
            while not self._stop.wait(max(0.0, due_s - time.monotonic())):
                client.submit_many([TaskSpec(NOOP, payload) for _ in range(LOAD_BATCH)])
                self.submitted += LOAD_BATCH
                due_s = max(due_s + LOAD_BATCH / self._rate, time.monotonic() - 1)

    def _probe(self) -> None:
        with Client(self._addresses, timeout=CLIENT_TIMEOUT_S) as client:
            while not self._stop.wait(PROBE_INTERVAL_S):
                started_s = time.monotonic()
                client.submit(NOOP)
                self._latencies.append(time.monotonic() - started_s)


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.tools.rejoin", description=(__doc__ or "").partition("\n")[0]
    )
    parser.add_argument("--gigabytes", type=float, default=5.0, help="the size of the store (default: 5)")
    parser.add_argument("--payload", type=int, default=10_000, help="bytes per stored task (default: 10000)")
    parser.add_argument("--rate", type=int, default=1_000, help="tasks per second of load (default: 1000)")
    parser.add_argument("--interval", type=float, default=60.0, help="seconds between leader changes (default: 60)")
    options = parser.parse_args()
    interrupt_on_sigterm()
    with BenchCluster(3) as cluster, Client(cluster.addresses, timeout=CLIENT_TIMEOUT_S) as client:
        hardware, _load, software, disk = host_info.gather(cluster.sandbox.folder).format_lines()
        fill(client, int(options.gigabytes * GB), options.payload)
        cluster.start_workers(1, 100)
        load, rejoins = Load(cluster.addresses, options.rate), []
        with load.running():
            wait_until_healthy(cluster)
            quiet_s = load.measure_pause_s(lambda: time.sleep(QUIET_S))
            killed_s = [fail_leader(cluster, load, Broker.kill, Broker.start) for _ in range(FAILOVERS)]
            frozen_s = [fail_leader(cluster, load, Broker.pause, Broker.resume) for _ in range(FAILOVERS)]
            store_gb, submitted = client.stats()["store"]["used_bytes"] / GB, load.submitted
            load_before = os.getloadavg()[0]
            pause_s = load.measure_pause_s(lambda: rejoins.append(rejoin(cluster, client, options.interval)))
            [result] = rejoins
            rate, load_after = (load.submitted - submitted) / result.voter_s, os.getloadavg()[0]
    rows = {
        "Store": f"{store_gb:.1f} GB, with payloads of {options.payload:,} bytes",
        "Load": f"{rate:,.0f} tasks/s",
        "Leader changes": f"{result.changes}, of which {result.changes_in_transfer} during the transfer",
        "Snapshots started": str(result.snapshots),
        "Time until the snapshot was received": f"{result.received_s:.0f} s",
        "Time until the node was ready": f"{result.ready_s:.0f} s (**{result.ready_s / store_gb:.0f} s per GB**)",
        "The node's CPU time until then": f"{result.receiver_cpu_s:.0f} s",
        "Longest submission until the node was a voter": format_seconds([pause_s]),
        f"Longest submission in {QUIET_S:.0f} s without a failure": format_seconds([quiet_s]),
        "Longest submission after the leader was killed": format_seconds(killed_s),
        "Longest submission after the leader was frozen": format_seconds(frozen_s),
        "Load average before and after the rejoin": f"{load_before:.1f}, {load_after:.1f}",
    }
    table = [*format_heading(["Measurement", "Result"]), *(format_row(list(row)) for row in rows.items())]
    text = "\n".join([*table, "", f"{hardware} · {disk}", software])
    print(text)
    return int(result.snapshots != 1 or pause_s > min(frozen_s))


def fill(client: Client, store_bytes: int, payload_bytes: int) -> None:
    """Submit tasks that stay pending, until the store has the given size."""
    count = max(1, min(1_000, FILL_BATCH_BYTES // payload_bytes))
    while (used_bytes := client.stats()["store"]["used_bytes"]) < store_bytes:
        note(f"the store has {used_bytes / GB:.2f} GB")
        for _ in range(40):
            client.submit_many([TaskSpec(UNHANDLED, os.urandom(payload_bytes), queue="stored") for _ in range(count)])


def fail_leader(
    cluster: BenchCluster, load: Load, fail: Callable[[Broker], object], recover: Callable[[Broker], object]
) -> float:
    """Return the longest submission in an ordinary failover, and let the former leader return."""
    leader = cluster.wait_for_leader()
    pause_s = load.measure_pause_s(lambda: fail(leader))
    note(f"a failover took {pause_s:.2f} s")
    recover(leader)
    wait_until_healthy(cluster)
    return pause_s


def rejoin(cluster: BenchCluster, client: Client, interval_s: float) -> Rejoin:
    """Wipe a follower, and move the leadership between the other nodes until the follower is a voter again."""
    leader = cluster.wait_for_leader()
    wiped, other = [broker for broker in cluster.brokers if broker is not leader]
    wiped.kill()
    shutil.rmtree(wiped.data)
    started_before = count_snapshots([leader, other])
    started_s = time.monotonic()
    wiped.start()
    wait(lambda: admit(client, wiped), f"{wiped.name} was not admitted")
    change_times = itertools.count(FIRST_CHANGE_S, interval_s)
    next_change_s, changes, changes_in_transfer = next(change_times), 0, 0
    received_s = ready_s = cpu_s = 0.0
    while not (ready_s and client.cluster_status()["may_lose"]):
        time.sleep(POLL_S)
        elapsed_s = time.monotonic() - started_s
        if elapsed_s > WAIT_S_MAX or not wiped.alive:
            raise ProcessFailed(f"{wiped.name} did not rejoin\n{wiped.tail()}")
        if not received_s and "installing snapshot" in wiped.tail(200):
            received_s = elapsed_s
            note("the snapshot was received")
        if not ready_s and wiped.is_ready():
            ready_s, cpu_s = elapsed_s, host_info.read_cpu_seconds(wiped.pid)
            note("the node is ready")
        if elapsed_s >= next_change_s:
            target = other if leader.is_leader() else leader
            if succeeds(lambda target=target: client.transfer_leadership(target.name)):
                next_change_s, changes = next(change_times), changes + 1
                changes_in_transfer += not received_s
                note(f"{target.name} is the leader")
    snapshots = count_snapshots([leader, other]) - started_before
    return Rejoin(received_s, ready_s, time.monotonic() - started_s, changes, changes_in_transfer, snapshots, cpu_s)


def admit(client: Client, node: Broker) -> bool:
    """Return whether a wiped node has a log again. The request fails until the node has introduced itself."""
    succeeds(lambda: client.add_node(node.name))
    return any(node.data.glob("raft/*.seg"))


def count_snapshots(brokers: list[Broker]) -> int:
    total = 0
    for broker in brokers:
        with Client(broker.address) as client:
            total += client.stats()["snapshots"]["made"]
    return total


def wait_until_healthy(cluster: BenchCluster) -> None:
    wait(lambda: all(broker.is_ready() for broker in cluster.brokers), "a node did not become ready")
    time.sleep(5)  # Let the clients and the worker settle on the leader.


def succeeds(call: Callable[[], object]) -> bool:
    try:
        call()
    except TqError as error:
        note(f"retrying: {error}")
        return False
    return True


def wait(is_done: Callable[[], bool], failure: str) -> None:
    deadline_s = time.monotonic() + CLIENT_TIMEOUT_S
    while not is_done():
        if time.monotonic() > deadline_s:
            raise ProcessFailed(f"{failure} within {CLIENT_TIMEOUT_S:.0f} s")
        time.sleep(POLL_S)


def format_seconds(values: list[float]) -> str:
    return ", ".join(f"{value:.2f} s" for value in sorted(values))


def note(text: str) -> None:
    print(time.strftime("%H:%M:%S"), text, file=sys.stderr, flush=True)


if __name__ == "__main__":
    sys.exit(main())
