"""Runs a steady load for an hour and checks for leaks. Run it with ``make soak``.

Memory, disk, file descriptors and latency leak slowly, so the load is constant and far below the brokers' capacity.
Each minute is one row of the table. At the end, the last quarter of the run is compared with the second (the first is
the warm-up). Retention is short, so from the fifth minute on, tasks are purged as fast as they are submitted, and
nothing may grow. Timings are only meaningful on an otherwise idle machine.
"""

from __future__ import annotations

import argparse
import os
import statistics
import sys
import time
from pathlib import Path

import attrs

from tq import TaskSpec
from tq.bench.host_info import read_cpu_seconds, read_memory_mb
from tq.bench.load_generators import count_pending
from tq.bench.measurements import summarize_latencies
from tq.bench.processes import interrupt_on_sigterm
from tq.bench.testbed import BenchCluster

BATCHES_PER_S = 20
SETTINGS = {"retention": {"finished_keep_tasks": 50_000, "tombstone_keep_ms": 180_000}}
GROWTH_MAX = 1.15  # the allowed ratio of the last quarter to the second, given the noise
GROWTH_MIN_MB = 8.0  # Smaller growth is noise, whatever the ratio.
MIB = 1024 * 1024


@attrs.frozen
class Minute:
    """The latencies of one minute, and the resource use at its end.

    Attributes:
        broker_mb: The anonymous memory of the largest broker. ``worker_mb`` is the same for workers.
        fds: The highest number of file descriptors of any broker.
        cpu_us: The CPU time of all brokers per task.
        log_mb: The disk space of the largest log. ``store_mb`` is the same for the store.
    """

    tasks: int
    p50_ms: float
    p99_ms: float
    max_ms: float
    waiting: int
    broker_mb: float
    worker_mb: float
    fds: int
    cpu_us: float
    log_mb: float
    store_mb: float


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.tools.soak", description=__doc__)
    parser.add_argument("--minutes", type=int, default=60)
    parser.add_argument("--nodes", type=int, choices=(1, 3, 5, 7), default=1)
    parser.add_argument("--rate", type=int, default=500, help="tasks per second")
    options = parser.parse_args()
    interrupt_on_sigterm()
    names = [field.name for field in attrs.fields(Minute)]
    print(f"{'minute':>6}", *(f"{name:>10}" for name in names), flush=True)
    minutes: list[Minute] = []
    with BenchCluster(options.nodes, settings=SETTINGS) as cluster:
        cluster.start_workers(1, 100)
        for number in range(1, options.minutes + 1):
            minute = run_minute(cluster, options.rate)
            minutes.append(minute)
            print(f"{number:>6}", *(f"{value:>10.5g}" for value in attrs.astuple(minute)), flush=True)
    problems = find_growth(minutes)
    print(*problems or ["nothing grew"], sep="\n")
    return 1 if problems else 0


def run_minute(cluster: BenchCluster, rate: int) -> Minute:
    """Submit 20 batches per second for a minute. Late batches are sent immediately instead of being skipped."""
    size = max(1, rate // BATCHES_PER_S)
    cpu_begun_s = sum(read_cpu_seconds(broker.pid) for broker in cluster.brokers)
    started_s, times, tasks = time.monotonic(), [], 0
    while (elapsed_s := time.monotonic() - started_s) < 60:
        if tasks >= rate * elapsed_s:
            time.sleep(1 / BATCHES_PER_S / 4)
            continue
        call = time.perf_counter()
        cluster.client.submit_many([TaskSpec(type="bench.noop", payload=b"x" * 100) for _ in range(size)])
        times.append(time.perf_counter() - call)
        tasks += size
    cpu_us = (sum(read_cpu_seconds(broker.pid) for broker in cluster.brokers) - cpu_begun_s) / tasks * 1e6
    latency = summarize_latencies(times)
    return Minute(
        tasks,
        latency.p50_ms,
        latency.p99_ms,
        latency.max_ms,
        count_pending(cluster.client),
        max(read_memory_mb(broker.pid)[0] for broker in cluster.brokers),
        max(read_memory_mb(worker.pid)[0] for worker in cluster.workers),
        max(len(os.listdir(f"/proc/{broker.pid}/fd")) for broker in cluster.brokers),
        cpu_us,
        max(disk_mb(broker.data / "raft") for broker in cluster.brokers),
        max(disk_mb(broker.data / "store") for broker in cluster.brokers),
    )


def find_growth(minutes: list[Minute]) -> list[str]:
    """Return a message for each measurement that grew from the second quarter to the last."""
    quarter = len(minutes) // 4
    if quarter == 0:
        return []
    problems = []
    for name, floor in (
        ("broker_mb", GROWTH_MIN_MB), ("worker_mb", GROWTH_MIN_MB), ("fds", 4), ("cpu_us", 20), ("p50_ms", 1), ("waiting", 500), ("store_mb", GROWTH_MIN_MB)
    ):  # fmt: skip
        before, after = (
            statistics.median(getattr(minute, name) for minute in part)
            for part in (minutes[quarter : 2 * quarter], minutes[-quarter:])
        )
        if after > before * GROWTH_MAX and after - before > floor:
            problems.append(f"{name} grew: {before:.1f} in the second quarter, {after:.1f} in the last")
    return problems


def disk_mb(path: Path) -> float:
    """Return the allocated size of a directory, which is less than the file lengths if files are sparse."""
    return sum(file.stat().st_blocks * 512 for file in path.rglob("*") if file.is_file()) / MIB


if __name__ == "__main__":
    sys.exit(main())
