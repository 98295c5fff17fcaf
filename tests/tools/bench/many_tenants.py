"""Measures whether a large backlog that limits block, from many tenants, slows the broker down.

Each task has a fair key, a shared rate, and a concurrency limit and a quota for its tenant. The crowded cluster and its
baseline run at the same time and take turns, so that changes in background load affect both.
"""

import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from tq import Client, TaskSpec
from tq.bench import host_info
from tq.bench.measurements import Measurement
from tq.bench.tasks import NOOP
from tq.bench.testbed import DEFAULT_QUEUE, BenchCluster

QUEUE: Final = "limited"
TASKS_PER_TENANT: Final = 10
BASELINE_TENANTS: Final = 100
ALTERNATIONS: Final = 11
STARTS_PER_SECOND: Final = 100
"""The shared rate while the cost of a start is measured."""
TRICKLE_PER_SECOND: Final = 1
"""The shared rate while the throughput of another queue is measured."""
WORKERS: Final = 2
SLOTS: Final = 500
SUBMIT_BATCH: Final = 100  # On a busy machine, larger entries block the leader until its followers start an election.
SUBMITTERS: Final = 3
SUBMIT_SECONDS_MAX: Final = 300.0
PAUSE_SECONDS: Final = 86_400.0
_RATE, _SLOTS, _QUOTA = "api", "tenant.slots", "tenant.daily"
# Throughput is the growth of the number of retained tasks, and a fast machine reaches the default maximum.
_KEEP_COMPLETED: Final = {"retention": {"finished_keep_tasks": 100_000_000}}

RunLoad = Callable[[BenchCluster], tuple[float, float]]
"""Runs tasks without limits in the default queue. Returns the tasks per second and the leader's µs per task."""


def measure(nodes: int, tasks: int, seconds: float, run_load: RunLoad) -> Iterator[Measurement]:
    """Block ``tasks`` tasks, and measure the cost of starting them and their effect on another queue."""
    tenants = tasks // TASKS_PER_TENANT
    with BenchCluster(nodes, settings=_KEEP_COMPLETED) as crowded:
        cpu_before = host_info.read_cpu_seconds(crowded.broker.pid)
        _fill(crowded.client, tenants, tasks)
        submit_us = (host_info.read_cpu_seconds(crowded.broker.pid) - cpu_before) * 1e6 / tasks
        with BenchCluster(nodes, settings=_KEEP_COMPLETED) as baseline:
            clusters = (crowded, baseline)
            for cluster in clusters:
                cluster.start_workers(WORKERS, SLOTS, arguments=["--queues", f"{QUEUE},{DEFAULT_QUEUE}"])
            loads = _alternate(clusters, lambda cluster: _run_load(cluster, run_load, has_backlog=cluster is crowded))
            # Twice the tasks that can start, so that the baseline never runs out.
            _fill(baseline.client, BASELINE_TENANTS, round(2 * ALTERNATIONS * STARTS_PER_SECOND * max(1.0, seconds)))
            starts = _alternate(clusters, lambda cluster: [_measure_start_us(cluster, seconds)])
        memory_mb, _resident_mb = host_info.read_memory_mb(crowded.broker.pid)
    per_second, task_us = loads
    backlog = f"{tasks:,} blocked tasks"
    yield from _compare(f"Leader CPU time per start, {tenants:,} tenants", "µs", starts[0], "lower", 2)
    yield from _compare(f"Throughput of another queue, {backlog}", "tasks/s", per_second, "higher", 0.9)
    yield from _compare("Leader CPU time per task of that queue", "µs", task_us, "lower", None)
    yield Measurement("tenants", "Broker CPU time per submission", submit_us, "µs", None, "lower", is_headline=True)
    yield Measurement("tenants", "Leader memory (anonymous)", memory_mb, "MB", None, "lower", is_headline=True)


def _fill(client: Client, tenants: int, tasks: int) -> None:
    """Create the limits, pause the shared one, and submit tasks for the tenants in turn."""
    client.set_limit(_RATE, rate=f"{STARTS_PER_SECOND}/s")
    client.set_limit(_SLOTS, concurrency=4)
    client.set_limit(_QUOTA, quota="100000/d")
    client.pause_limit(_RATE, PAUSE_SECONDS)

    def submit(start: int) -> None:
        keys = [f"tenant-{number % tenants}" for number in range(start, min(tasks, start + SUBMIT_BATCH))]
        specs = [
            TaskSpec(
                NOOP, b"x" * 100, QUEUE, fair_key=key, limits=[(_RATE, None, 1), (_SLOTS, key, 1), (_QUOTA, key, 1)]
            )
            for key in keys
        ]
        client.submit_many(specs, timeout=SUBMIT_SECONDS_MAX)

    with ThreadPoolExecutor(SUBMITTERS) as pool:
        list(pool.map(submit, range(0, tasks, SUBMIT_BATCH)))


def _open_rate(client: Client, per_second: int) -> None:
    client.set_limit(_RATE, rate=f"{per_second}/s")
    client.resume_limit(_RATE)


def _run_load(cluster: BenchCluster, run_load: RunLoad, *, has_backlog: bool) -> tuple[float, float]:
    if not has_backlog:
        return run_load(cluster)
    _open_rate(cluster.client, TRICKLE_PER_SECOND)
    figures = run_load(cluster)
    cluster.client.pause_limit(_RATE, PAUSE_SECONDS)
    return figures


def _measure_start_us(cluster: BenchCluster, seconds: float) -> float:
    """Let the blocked tasks start for ``seconds``, and return the leader's CPU time per task, including its outcome."""
    client, leader = cluster.client, cluster.broker
    completed_before, cpu_before = cluster.count_tasks()["completed"], host_info.read_cpu_seconds(leader.pid)
    _open_rate(client, STARTS_PER_SECOND)
    time.sleep(seconds)
    cluster.wait_until(lambda: cluster.count_tasks()["completed"] > completed_before, "no limited task completed")
    client.pause_limit(_RATE, PAUSE_SECONDS)
    cluster.wait_until(lambda: not cluster.count_tasks()["running"], "the running tasks did not finish")
    cpu_seconds = host_info.read_cpu_seconds(leader.pid) - cpu_before
    completed = cluster.count_tasks()["completed"] - completed_before
    return cpu_seconds * 1e6 / completed


def _alternate(
    clusters: Sequence[BenchCluster], run: Callable[[BenchCluster], Sequence[float]]
) -> list[list[tuple[float, ...]]]:
    """Run on each cluster in turn. For each figure that ``run`` returns, list every round's values by cluster."""
    rounds = []
    for number in range(ALTERNATIONS):
        results = {}
        for cluster in reversed(clusters) if number % 2 else clusters:
            cluster.broker = cluster.wait_for_leader()
            results[cluster] = run(cluster)
            cluster.wait_until(lambda: _is_drained(cluster), "the load did not finish")  # noqa: B023 (It is called here.)
        rounds.append(zip(*[results[cluster] for cluster in clusters], strict=True))
    return [list(figure) for figure in zip(*rounds, strict=True)]


def _is_drained(cluster: BenchCluster) -> bool:
    return not any(queue.pending_total or queue.running for queue in cluster.client.queues() if queue.name != QUEUE)


def _compare(
    label: str, unit: str, rounds: list[tuple[float, ...]], better: str, target: float | None
) -> Iterator[Measurement]:
    """Yield the medians of a figure and its baseline, and the median of their ratios within the rounds."""
    value, baseline = map(statistics.median, zip(*rounds, strict=True))
    ratios = [ours / theirs for ours, theirs in rounds]
    yield Measurement("tenants", label, value, unit, None, better, is_headline=True, without=baseline)
    note = f"from {min(ratios):.2f} to {max(ratios):.2f}"
    yield Measurement("tenants", "… ÷ baseline", statistics.median(ratios), "", target, better, note, is_headline=True)
