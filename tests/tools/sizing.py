"""Measures the figures in docs/operations/sizing.md on real brokers. It takes about four minutes.

Run it as ``python -m tests.tools.sizing --output docs/operations/sizing.md``.
"""

import argparse
import os
import random
import tempfile
import time
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import attrs

from tests.tools.peers.rounds import format_heading, format_row
from tq import TaskSpec
from tq.bench import host_info, report
from tq.bench.measurements import format_figure
from tq.bench.tasks import NOOP
from tq.bench.testbed import BenchCluster
from tq.devserver.processes import ProcessFailed, interrupt_on_sigterm
from tq.diagnosis.sizing import Retention, Traffic, estimate_store_size
from tq.util.quantities import format_bytes

PAYLOADS = (100, 1_000, 3_000, 10_000, 100_000)
BATCH = 50
SAMPLE_TASKS_MAX = 50_000
SAMPLE_BYTES_MAX = 100_000_000
WAIT_SECONDS_MAX = 300.0
POLL_SECONDS = 0.1
WARM_UP_SECONDS = 14.0
MEASURED_SECONDS = 10.0
CALLERS = 8
RATE_SHARE_MIN = 0.9
SHORT_RETENTION = Retention(finished_keep_ms=5_000, tombstone_keep_ms=5_000)
VOLUME_FACTOR = 2.5
VOLUME_EXTRA_BYTES = 1 << 30


class Sizes(NamedTuple):
    """The measured bytes of a finished task, by payload size, and of a tombstone without and with a key."""

    task: dict[int, float]
    tombstone: float
    keyed_tombstone: float


class Load(NamedTuple):
    rate: int
    batch: int
    payload_bytes: int


class Example(NamedTuple):
    name: str
    traffic: Traffic
    payload_bytes: int = 100
    retention: Retention = Retention()
    has_keys: bool = False


LOADS = (Load(50, 1, 1_000), Load(200, 1, 1_000), Load(500, 1, 1_000), Load(1_000, 50, 1_000), Load(20, 1, 100_000))
EXAMPLES = (
    Example("10 tasks/s, 1,000-byte payloads", Traffic(10), 1_000),
    Example("1,000 tasks/s", Traffic(1_000)),
    Example("1,000 tasks/s with idempotency keys", Traffic(1_000), has_keys=True),
    Example("1,000 tasks/s, of which 1% become dead", Traffic(1_000, 10)),
    Example("50 tasks/s, 100,000-byte payloads", Traffic(50), 100_000),
    Example(
        "The same with `finished_keep_bytes` at 5 GiB", Traffic(50), 100_000, Retention(finished_keep_bytes=5 << 30)
    ),
)


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m tests.tools.sizing", description=(__doc__ or "").partition("\n")[0]
    )
    parser.add_argument("--output", type=Path, help="write the tables between their markers in this Markdown file")
    output = parser.parse_args().output
    interrupt_on_sigterm()
    with tempfile.TemporaryDirectory() as folder:
        hardware, _load, software, _disk = host_info.gather(Path(folder)).format_lines()
    sizes = Sizes(
        {payload: measure_stored_bytes(payload) for payload in PAYLOADS},
        measure_stored_bytes(100, is_purged=True),
        measure_stored_bytes(100, is_purged=True, has_keys=True),
    )
    tables = {"sizes": format_sizes(sizes), "examples": format_examples(sizes), "loads": measure_loads(sizes)}
    for name, lines in tables.items():
        text = "\n".join([*lines, *(["", hardware, software] if name == "loads" else [])])
        print(text, end="\n\n", flush=True)
        if output is not None:
            report.write_between(
                output, text, f"<!-- {name}: begin (written by tests.tools.sizing) -->", f"<!-- {name}: end -->"
            )


def measure_stored_bytes(payload_bytes: int, *, is_purged: bool = False, has_keys: bool = False) -> float:
    """Run tasks on a new broker, and return the bytes that each one leaves in the store."""
    count = min(SAMPLE_TASKS_MAX, SAMPLE_BYTES_MAX // payload_bytes) // BATCH * BATCH
    with BenchCluster(settings={"retention": {"finished_keep_tasks": 0 if is_purged else count}}) as cluster:
        cluster.start_workers(1, 100)
        client, payload = cluster.client, os.urandom(payload_bytes)
        before = client.stats()["store"]["used_bytes"]
        for _ in range(count // BATCH):
            keys = [str(uuid.uuid4()) if has_keys else None for _ in range(BATCH)]
            client.submit_many([TaskSpec(NOOP, payload, idempotency_key=key) for key in keys])
        expected = Counter() if is_purged else Counter(completed=count)
        wait(lambda: Counter(client.stats()["tasks"]) == expected)
        return float(client.stats()["store"]["used_bytes"] - before) / count


def format_sizes(sizes: Sizes) -> Iterator[str]:
    yield from format_heading(["Stored item", "Bytes"])
    for payload_bytes, size in sizes.task.items():
        yield format_row([f"Finished task with a payload of {payload_bytes:,} bytes", format_figure(size)])
    yield format_row(["Tombstone", f"{sizes.tombstone:.0f}"])
    yield format_row(["Tombstone with an idempotency key", f"{sizes.keyed_tombstone:.0f}"])


def format_examples(sizes: Sizes) -> Iterator[str]:
    yield from format_heading(["Workload", "Finished tasks", "Dead tasks", "Tombstones", "Store", "Volume"])
    for example in EXAMPLES:
        tombstone_bytes = sizes.keyed_tombstone if example.has_keys else sizes.tombstone
        size = estimate_store_size(
            [example.traffic], example.retention, sizes.task[example.payload_bytes], tombstone_bytes
        )
        figures = (
            size.finished,
            size.dead,
            size.tombstones,
            size.total,
            VOLUME_FACTOR * size.total + VOLUME_EXTRA_BYTES,
        )
        yield format_row([example.name, *(format_bytes(figure) if figure else "–" for figure in figures)])


def measure_loads(sizes: Sizes) -> Iterator[str]:
    yield from format_heading(
        [
            "Tasks/s",
            "Tasks per call",
            "Payload (bytes)",
            "Leader CPU (share of a core)",
            "Leader CPU per task (µs)",
            "Follower CPU per task (µs)",
            "Leader memory (MB)",
            "Store: formula",
            "Store: measured",
            "Store's file",
        ]
    )
    for load in LOADS:
        yield format_row(measure_load(load, sizes))


def measure_load(load: Load, sizes: Sizes) -> list[str]:
    """Run a constant load on three nodes until retention has levelled off, and return its row of the table."""
    with BenchCluster(3, settings={"retention": attrs.asdict(SHORT_RETENTION)}) as cluster:
        cluster.start_workers(1, 4)
        submit_randomly(cluster, load, WARM_UP_SECONDS)
        leader = cluster.wait_for_leader()
        brokers = sorted(cluster.brokers, key=lambda broker: broker is not leader)
        before = [host_info.read_cpu_seconds(broker.pid) for broker in brokers]
        count = submit_randomly(cluster, load, MEASURED_SECONDS)
        leader_us, *followers_us = [
            (host_info.read_cpu_seconds(broker.pid) - seconds) * 1e6 / count
            for broker, seconds in zip(brokers, before, strict=True)
        ]
        store = cluster.client.stats()["store"]
        anonymous_mb, _resident_mb = host_info.read_memory_mb(leader.pid)
        if not leader.is_leader():
            raise ProcessFailed(f"the leader changed during the measurement\n{leader.tail()}")
    rate = count / MEASURED_SECONDS
    if rate < RATE_SHARE_MIN * load.rate:
        raise ProcessFailed(f"the load reached only {rate:.0f} of {load.rate} tasks per second. Use an idle machine")
    expected = estimate_store_size([Traffic(rate)], SHORT_RETENTION, sizes.task[load.payload_bytes], sizes.tombstone)
    return [
        f"{rate:,.0f}",
        str(load.batch),
        f"{load.payload_bytes:,}",
        f"{rate * leader_us / 1e6:.0%}",
        *map(format_figure, (leader_us, max(followers_us), anonymous_mb)),
        *map(format_bytes, (expected.total, store["used_bytes"], store["file_bytes"])),
    ]


def submit_randomly(cluster: BenchCluster, load: Load, seconds: float) -> int:
    """Submit from several clients at random times, at the load's mean rate if possible. Return the number of tasks."""
    arrivals = random.Random(0)
    payload, started = os.urandom(load.payload_bytes), time.monotonic()
    times = sorted(started + arrivals.uniform(0, seconds) for _ in range(round(seconds * load.rate / load.batch)))

    def run_caller(number: int) -> int:
        count = 0
        with cluster.connect() as client:
            for due in times[number::CALLERS]:
                if (now := time.monotonic()) > started + seconds:
                    break
                time.sleep(max(0.0, due - now))
                client.submit_many([TaskSpec(NOOP, payload) for _ in range(load.batch)])
                count += load.batch
        return count

    with ThreadPoolExecutor(CALLERS) as pool:
        return sum(pool.map(run_caller, range(CALLERS)))


def wait(is_done: Callable[[], bool]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not is_done():
        if time.monotonic() > deadline:
            raise ProcessFailed(f"the tasks did not finish within {WAIT_SECONDS_MAX:g} s")
        time.sleep(POLL_SECONDS)


if __name__ == "__main__":
    main()
