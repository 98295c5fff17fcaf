"""The benchmark scenarios and their targets. Each scenario runs on a fresh cluster.

Unless stated otherwise, payloads are 100 bytes, handlers do nothing, and every response follows a journal sync. Latency
is measured from before a call until after its response.
"""

import statistics
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import attrs

from tq import Client, limits
from tq.bench import capacity, feature_costs, host_info, steady_state
from tq.bench.app_tasks import call
from tq.bench.measurements import Measurement, summarize_latencies
from tq.bench.tasks import MILLISECOND, NOOP, NOOP_THREAD, UNHANDLED
from tq.bench.testbed import SLOW_POLL_SECONDS, BenchCluster, LoadResult
from tq.bench.tls_testbed import TlsBenchCluster, can_make_certificates
from tq.devserver.processes import Process, wait_until

WORKERS = 2
SLOTS = 500
FEED_BATCH = 100
BACKLOG_TASKS = 1_000_000
BACKLOG_PRIORITY = 10
DRAIN_TASKS = 10_000
DRAIN_SECONDS_MAX = 60.0
SETTLE_SECONDS = 1.0
TLS_LOAD_SECONDS_MAX = 2.0  # For each load of the TLS scenario.
ONE_NODE_ONLY = ("features",)
"""Scenarios whose results do not depend on the cluster size."""
ON_REQUEST_ONLY = ("capacity",)
"""Long scenarios, which run only if they are named."""
SEPARATE_TABLES = ("features", "steady", *ON_REQUEST_ONLY)
"""Scenarios for which ``--output`` writes a separate table."""
NO_CERTIFICATES = "requires certificates: run `pip install cryptography`"
APP_TASKS = "tq.bench.app_tasks"
STEADY_RETENTION = steady_state.Retention(finished_keep_tasks=100_000, tombstone_keep_ms=3_000)


@attrs.frozen
class Scale:
    """The durations and sizes of a benchmark run. ``QUICK`` is a smoke test whose results are not meaningful.

    Attributes:
        seconds: The duration of a submission load.
        work_seconds: The duration of a load with workers (S5, S9, steady).
        retention: The settings that produce the steady state.
        feature_tasks: The number of tasks for each feature.
        kills: How often S7 kills the leader.
        offered_rates: The points of the capacity curve, in tasks per second.
    """

    seconds: float = 10.0
    work_seconds: float = 30.0
    samples: int = 500
    backlog_tasks: int = BACKLOG_TASKS
    memory_backlogs: tuple[int, ...] = (0, 100_000, 1_000_000)
    drain_tasks: int = DRAIN_TASKS
    feature_tasks: int = 5_000
    idle_seconds: float = 10.0
    kills: int = 20
    offered_rates: tuple[int, ...] = capacity.RATES
    nodes: int = 1
    retention: steady_state.Retention = STEADY_RETENTION

    def pick_target(self, *, single_node: float, cluster: float | None) -> float | None:
        """Return the performance target that applies to this number of nodes, or None if there is none."""
        return single_node if self.nodes == 1 else cluster


FULL = Scale()
QUICK = Scale(
    seconds=0.5,
    work_seconds=1.0,
    samples=20,
    backlog_tasks=2_000,
    memory_backlogs=(0, 1_000),
    drain_tasks=1_000,
    feature_tasks=500,
    idle_seconds=0.5,
    kills=2,
    offered_rates=(250,),
    retention=steady_state.Retention(finished_keep_tasks=1_000, tombstone_keep_ms=200),
)

Scenario = Callable[[Scale], Iterator[Measurement]]


def measure_single_client(scale: Scale) -> Iterator[Measurement]:
    """Measure sequential submissions and reads from one blocking client (scenario S1).

    "one", "reads" and "app-one" name the load generators. Each ``Measurement`` has the scenario, a label, the value,
    its unit, the target or None, and whether higher or lower is better.
    """
    with BenchCluster(scale.nodes) as cluster:
        (load,) = cluster.run_load("one", scale.seconds)
        syncs = cluster.describe_syncs()
        (read,) = cluster.run_load("reads", scale.seconds / 2)
    yield Measurement(
        "S1", "Single submissions, 1 client", load.tasks / load.seconds, "/s", None, "higher", syncs, is_headline=True
    )
    yield Measurement("S1", "p50", load.p50_ms, "ms", None, "lower")
    yield Measurement("S1", "p99", load.p99_ms, "ms", scale.pick_target(single_node=10, cluster=50), "lower")
    yield Measurement(
        "S1",
        "Single reads, 1 client",
        read.tasks / read.seconds,
        "/s",
        None,
        "higher",
        f"p50 {read.p50_ms:.2f} ms, p99 {read.p99_ms:.2f}",
        is_headline=True,
    )
    with BenchCluster(scale.nodes) as cluster:
        (load,) = cluster.run_load("app-one", scale.seconds)
    note = f"p50 {load.p50_ms:.2f} ms, p99 {load.p99_ms:.2f}"
    yield Measurement(
        "S1", "Single submissions, 1 client, @app.task with JSON", load.tasks / load.seconds, "/s", None, "higher", note
    )


def measure_many_connections(scale: Scale) -> Iterator[Measurement]:
    """Measure single submissions over 64 concurrent connections (scenario S1c)."""
    with BenchCluster(scale.nodes) as cluster:
        (load,) = cluster.run_load("singles", scale.seconds, connections=64)
        syncs = cluster.describe_syncs()
    yield Measurement(
        "S1c",
        "Single submissions, 64 connections",
        load.tasks / load.seconds,
        "/s",
        scale.pick_target(single_node=10_000, cluster=7_000),
        "higher",
        syncs,
        is_headline=True,
    )
    yield Measurement("S1c", "p99", load.p99_ms, "ms", None, "lower")


def measure_batches(scale: Scale) -> Iterator[Measurement]:
    """Measure ``submit_many`` with batches of 500, from one and from four processes (scenario S2)."""
    for processes in (1, 4):
        with BenchCluster(scale.nodes) as cluster:
            loads = cluster.run_load("many", scale.seconds, processes, batch=500)
        note = f"p99 per call {max(load.p99_ms for load in loads):.1f} ms"
        label = f"Batches of 500, {processes} {'process' if processes == 1 else 'processes'}"
        yield Measurement("S2", label, sum_rates(loads), "/s", None, "higher", note, is_headline=True)


def measure_drain(scale: Scale) -> Iterator[Measurement]:
    """Measure two workers emptying a queue (scenario S3). They are paused while it is filled, so that they start
    together.
    """
    with BenchCluster(scale.nodes) as cluster:
        cluster.start_workers(WORKERS, SLOTS)
        for worker in cluster.workers:
            worker.pause()
        cluster.fill(scale.drain_tasks, NOOP)
        started = time.monotonic()
        for worker in cluster.workers:
            worker.resume()
        seconds = cluster.wait_completed(scale.drain_tasks, DRAIN_SECONDS_MAX) - started
    note = f"{scale.drain_tasks / seconds:,.0f}/s"
    yield Measurement(
        "S3", f"Time for two workers to process {scale.drain_tasks:,} tasks", seconds, "s", None, "lower", note
    )


def measure_latency(scale: Scale) -> Iterator[Measurement]:
    """Submit 1 ms tasks one at a time to an idle worker, and measure two latencies.

    Scenario S4 is the time from submission to the result, and S8 is the time from submission to the task's start.
    """
    times, start_delays = [], []
    payload = b"x" * 100
    with BenchCluster(scale.nodes) as cluster:
        cluster.start_workers(1, 4)
        for number in range(-scale.samples // 10, scale.samples):
            submitted_at = time.monotonic()
            task = cluster.client.submit(MILLISECOND, payload)
            info = cluster.client.wait(task.id, 30)
            finished_at = time.monotonic()
            if number >= 0:  # Negative numbers are warm-up runs.
                times.append(finished_at - submitted_at)
                # The task returns its start time on the monotonic clock, which all local processes share.
                start_delays.append(float(info.result or b"") - submitted_at)
    to_result, to_start = summarize_latencies(times), summarize_latencies(start_delays)
    yield Measurement(
        "S4",
        "Latency from submission to result, 1 ms task, p50",
        to_result.p50_ms,
        "ms",
        None,
        "lower",
        is_headline=True,
    )
    yield Measurement("S4", "p99", to_result.p99_ms, "ms", 500, "lower")
    note = f"p50 {to_start.p50_ms:.2f} ms; includes the submission's disk sync"
    yield Measurement(
        "S8", "Latency from submission to start, idle worker, p99", to_start.p99_ms, "ms", 100, "lower", note
    )


@attrs.frozen
class EndToEndResult:
    """The throughput, the CPU time per task and the worker memory of an end-to-end run."""

    per_second: float
    submit: LoadResult
    broker_us: float
    worker_us: float
    submit_us: float  # The generators' CPU time, including their backlog checks.
    workers_anonymous_mb: float


def run_end_to_end(
    cluster: BenchCluster, scale: Scale, type: str, feeders: int = 1, kind: str = "feed"
) -> EndToEndResult:
    """Submit batches while workers process them, and measure an interval in the middle of the load.

    ``feeders`` is the number of submitting processes, and ``kind`` names the load generator that they run.
    """
    seconds = scale.work_seconds
    generators = cluster.prepare_load(kind, seconds + SETTLE_SECONDS, feeders, batch=FEED_BATCH, type=type)
    cluster.start_load(generators)
    time.sleep(min(SETTLE_SECONDS, seconds / 4))  # Wait for a steady state.
    worker_count = len(cluster.workers)
    pids = [cluster.broker.pid, *(worker.pid for worker in cluster.workers), *(process.pid for process in generators)]
    completed_before, cpu_before, started = (
        cluster.count_tasks()["completed"],
        sample_cpu_seconds(pids),
        time.monotonic(),
    )
    time.sleep(seconds * 3 / 4)
    completed, cpu_spent = (
        cluster.count_tasks()["completed"] - completed_before,
        [after - before for before, after in zip(cpu_before, sample_cpu_seconds(pids), strict=True)],
    )
    elapsed_s = time.monotonic() - started
    worker_memory_mb = [host_info.read_memory_mb(worker.pid) for worker in cluster.workers]
    anonymous_mb = max(anonymous for anonymous, _resident in worker_memory_mb)
    loads = cluster.finish_load(generators, seconds)
    slowest = max(loads, key=lambda load: load.p99_ms)
    # The CPU times are in the order of `pids`: the broker, the workers, and then the submitters.
    broker_us, *others_us = [cpu_s * 1e6 / completed for cpu_s in cpu_spent]
    workers_us, submitters_us = sum(others_us[:worker_count]), sum(others_us[worker_count:])
    return EndToEndResult(completed / elapsed_s, slowest, broker_us, workers_us, submitters_us, anonymous_mb)


def sample_cpu_seconds(pids: Sequence[int]) -> list[float]:
    return [host_info.read_cpu_seconds(pid) for pid in pids]


def measure_throughput(scale: Scale) -> Iterator[Measurement]:
    """Measure end-to-end throughput with real workers (scenario S5), for several types of handler."""
    yield from _measure_async_handler(scale)
    yield from _measure_thread_handler(scale)
    yield from _measure_app_task(scale)
    yield from _measure_default_worker(scale)


def _measure_async_handler(scale: Scale) -> Iterator[Measurement]:
    with BenchCluster(scale.nodes) as cluster:
        cluster.start_workers(WORKERS, SLOTS)
        idle_anonymous_mb, idle_resident_mb = host_info.read_memory_mb(cluster.workers[0].pid)
        run = run_end_to_end(cluster, scale, NOOP)
        syncs = cluster.describe_syncs()
    yield Measurement(
        "S5",
        "End-to-end throughput, async handler",
        run.per_second,
        "tasks/s",
        scale.pick_target(single_node=5_000, cluster=None),
        "higher",
        syncs,
        is_headline=True,
    )
    yield Measurement("S5", "Submission latency, p99", run.submit.p99_ms, "ms", None, "lower")
    yield Measurement("S5", "Broker CPU time per task", run.broker_us, "µs", None, "lower")
    note = f"in S5; submitting costs {run.submit_us:.0f} µs per task"
    yield Measurement("worker", "Worker CPU time per task, async handler", run.worker_us, "µs", None, "lower", note)
    yield Measurement(
        "worker",
        "Idle worker memory (resident)",
        idle_resident_mb,
        "MB",
        100,
        "lower",
        f"anonymous {idle_anonymous_mb:.0f} MB",
    )


def _measure_thread_handler(scale: Scale) -> Iterator[Measurement]:
    with BenchCluster(scale.nodes) as cluster:
        cluster.start_workers(WORKERS, SLOTS)
        run = run_end_to_end(cluster, scale, NOOP_THREAD)
    note = f"worker {run.worker_us:.0f} µs per task; submission p99 {run.submit.p99_ms:.1f} ms"
    yield Measurement("S5", "End-to-end throughput, thread handler", run.per_second, "tasks/s", None, "higher", note)


def _measure_app_task(scale: Scale) -> Iterator[Measurement]:
    with BenchCluster(scale.nodes) as cluster:
        cluster.start_workers(WORKERS, SLOTS, APP_TASKS)
        run = run_end_to_end(cluster, scale, call.name, kind="app-feed")
    note = (
        f"broker {run.broker_us:.0f}, worker {run.worker_us:.0f}, submit {run.submit_us:.0f} µs per task; "
        f"submission p99 {run.submit.p99_ms:.1f} ms"
    )
    yield Measurement(
        "S5",
        "End-to-end throughput, async @app.task with JSON",
        run.per_second,
        "tasks/s",
        None,
        "higher",
        note,
        is_headline=True,
    )


def _measure_default_worker(scale: Scale) -> Iterator[Measurement]:
    for kind, name in (("async", NOOP), ("thread", NOOP_THREAD)):
        with BenchCluster(scale.nodes) as cluster:
            cluster.start_workers(1, limits.WORKER_CONCURRENCY_DEFAULT)
            run = run_end_to_end(cluster, scale, name)
        yield Measurement(
            "S5",
            f"One worker with default settings, {kind} handler",
            run.per_second,
            "tasks/s",
            None,
            "higher",
            f"broker {run.broker_us:.0f}, worker {run.worker_us:.0f} µs per task",
            is_headline=True,
        )


def measure_memory(scale: Scale) -> Iterator[Measurement]:
    """Measure the broker's memory with a growing number of pending tasks (scenario S6).

    Anonymous memory excludes the store's memory-mapped file.
    """
    with BenchCluster(scale.nodes) as cluster:
        submitted = 0
        for count in scale.memory_backlogs:
            cluster.fill(count - submitted, NOOP)
            submitted = count
            time.sleep(SETTLE_SECONDS)  # Wait for the last checkpoint.
            anonymous, resident = host_info.read_memory_mb(cluster.broker.pid)
            note = f"resident {resident:.0f} MB, including the store's mapped pages"
            yield Measurement(
                "S6",
                f"Broker memory (anonymous), {count:,} pending tasks",
                anonymous,
                "MB",
                500 if count == 100_000 else None,
                "lower",
                note,
                is_headline=True,
            )


def measure_failover(scale: Scale) -> Iterator[Measurement]:
    """Repeatedly kill the leader under load, and measure the time until a task is accepted again (scenario S7).

    This is done for both Raft timing profiles. "fast" has shorter heartbeat intervals and election timeouts.
    """
    label = "Failover time after killing the leader"
    if scale.nodes == 1:
        yield Measurement("S7", label, None, "ms", None, "lower", "requires a cluster: run `tq bench --nodes 3 S7`")
        return
    for profile in ("default", "fast"):
        times = sorted(measure_failovers_ms(scale.nodes, profile, scale.kills))
        note = " ".join(f"{time_ms:.0f}" for time_ms in times)
        yield Measurement(
            "S7",
            f"{label}, profile {profile}, median of {len(times)}",
            statistics.median(times),
            "ms",
            None,
            "lower",
            note,
            is_headline=True,
        )
        yield Measurement("S7", "Maximum", times[-1], "ms", None, "lower")


def measure_backlog(scale: Scale) -> Iterator[Measurement]:
    """Compare end-to-end throughput with and without a large backlog of low-priority tasks (scenario S9).

    This also measures the latency of single submissions while two other clients submit batches.
    """
    with BenchCluster(scale.nodes) as cluster:
        cluster.start_workers(WORKERS, SLOTS)
        baseline = run_end_to_end(cluster, scale, NOOP)
    with BenchCluster(scale.nodes) as cluster:
        cluster.fill(scale.backlog_tasks, NOOP, priority=BACKLOG_PRIORITY)
        singles = cluster.prepare_load("singles", scale.seconds, connections=64)
        bulk = cluster.prepare_load("many", scale.seconds, 2, batch=500, priority=BACKLOG_PRIORITY)
        cluster.start_load(singles, bulk)
        (single,) = cluster.finish_load(singles, scale.seconds)
        bulk_rate = sum_rates(cluster.finish_load(bulk, scale.seconds))
        cluster.start_workers(WORKERS, SLOTS)
        with_backlog = run_end_to_end(cluster, scale, NOOP)
    note = (
        f"{with_backlog.per_second:,.0f}/s, baseline {baseline.per_second:,.0f}/s; "
        f"broker {with_backlog.broker_us:.0f} µs per task"
    )
    yield Measurement(
        "S9",
        f"Throughput with a backlog of {scale.backlog_tasks:,} tasks, relative to S5",
        with_backlog.per_second / baseline.per_second,
        "",
        None,
        "higher",
        note,
    )
    note = f"{single.tasks / single.seconds:,.0f}/s, alongside {bulk_rate:,.0f}/s in batches"
    yield Measurement(
        "S9", "Single submissions alongside two batch clients, p99", single.p99_ms, "ms", None, "lower", note
    )


def measure_steady_state(scale: Scale) -> Iterator[Measurement]:
    """Compare an empty store with one that purges a task and expires a tombstone for each new task."""
    with BenchCluster(scale.nodes, settings=steady_state.KEEP_EVERYTHING.settings) as cluster:
        cluster.start_workers(WORKERS, SLOTS)
        empty = steady_state.Load(cluster, steady_state.KEEP_EVERYTHING).measure_empty_store(scale.work_seconds)
    with BenchCluster(scale.nodes, settings=scale.retention.settings) as cluster:
        cluster.start_workers(WORKERS, SLOTS)
        steady = steady_state.Load(cluster, scale.retention).measure_steady_state(scale.work_seconds)
    yield Measurement(
        "steady",
        "End-to-end throughput in the steady state",
        steady.per_second,
        "tasks/s",
        None,
        "higher",
        steady.describe(),
        is_headline=True,
        without=empty.per_second,
    )
    yield Measurement(
        "steady",
        "Broker CPU time per task in the steady state",
        steady.broker_us,
        "µs",
        None,
        "lower",
        is_headline=True,
        without=empty.broker_us,
    )
    yield Measurement(
        "steady",
        "Broker CPU time per task, steady state ÷ empty store",
        steady.broker_us / empty.broker_us,
        "",
        None,
        "lower",
        is_headline=True,
    )


def measure_capacity(scale: Scale) -> Iterator[Measurement]:
    """Measure the tasks started per second as the rate of single submissions rises into overload."""
    if not can_make_certificates():
        yield Measurement("capacity", "Capacity curve", None, "/s", None, "higher", NO_CERTIFICATES)
        return
    yield from capacity.summarize(
        [capacity.measure_rate(scale.nodes, rate, scale.seconds) for rate in scale.offered_rates]
    )


def measure_features(scale: Scale) -> Iterator[Measurement]:
    """Measure the leader's CPU time per task for each task feature."""
    for label, cost_us in feature_costs.measure_costs(scale.feature_tasks):
        yield Measurement("features", label, cost_us, "µs", None, "lower", is_headline=True)


def measure_idle(scale: Scale) -> Iterator[Measurement]:
    """Measure an idle broker's CPU use, without and with a connected worker."""
    for workers in (0, 1):
        with BenchCluster(scale.nodes) as cluster:
            if workers:
                cluster.start_workers(workers, 4)
            # The benchmark's own connection must not add to the broker's work.
            cluster.client.close()
            time.sleep(SETTLE_SECONDS)
            cpu_before, started = sample_cpu_seconds([cluster.broker.pid]), time.monotonic()
            time.sleep(scale.idle_seconds)
            share = (sample_cpu_seconds([cluster.broker.pid])[0] - cpu_before[0]) / (time.monotonic() - started) * 100
        label = "Idle broker CPU, share of one core" + (", with an idle worker" if workers else "")
        yield Measurement("idle", label, share, "%", None, "lower", is_headline=not workers)


def measure_tls(scale: Scale) -> Iterator[Measurement]:
    """Measure the cost of TLS and API keys by running each load on a plain and a secured cluster in turn."""
    prefix = "TLS and API key"
    if not can_make_certificates():
        yield Measurement("tls", prefix, None, "/s", None, "higher", NO_CERTIFICATES)
        return
    seconds = min(scale.seconds, TLS_LOAD_SECONDS_MAX)
    short_scale = attrs.evolve(scale, work_seconds=min(scale.work_seconds, TLS_LOAD_SECONDS_MAX))
    with (
        tempfile.TemporaryDirectory(prefix="tq-bench-") as folder,
        BenchCluster(scale.nodes) as plain,
        TlsBenchCluster(scale.nodes, Path(folder)) as secured,
    ):
        clusters = (plain, secured)
        pairs = {
            "Single submissions, 1 client": [run_submissions(cluster, "one", seconds) for cluster in clusters],
            "Batches of 500, 1 process": [run_submissions(cluster, "many", seconds, batch=500) for cluster in clusters],
        }
        for cluster in clusters:
            cluster.start_workers(WORKERS, SLOTS)
        runs = [run_end_to_end(cluster, short_scale, NOOP) for cluster in clusters]
        pairs["End-to-end throughput, async handler"] = [(run.per_second, run.broker_us) for run in runs]
    for label, ((baseline, baseline_us), (per_second, broker_us)) in pairs.items():
        note = f"broker {broker_us:.0f} µs per task, baseline {baseline_us:.0f}"
        yield Measurement(
            "tls", f"{prefix}: {label}", per_second, "/s", None, "higher", note, is_headline=True, without=baseline
        )


def run_submissions(
    cluster: BenchCluster, kind: str, seconds: float, batch: int = 1, loads: Sequence[Process] | None = None
) -> tuple[float, float]:
    """Run a submission load for ``seconds``, and return the tasks per second and the broker's CPU microseconds per
    task.

    The tasks have a type that no worker handles, so only the cost of submitting is measured. ``kind`` selects the load
    generator. Pass ``loads`` to use generator processes that are already prepared.
    """
    generators = loads or cluster.prepare_load(kind, seconds, batch=batch, type=UNHANDLED)
    cluster.start_load(generators)
    cpu_before = sample_cpu_seconds([cluster.broker.pid])[0]
    results = cluster.finish_load(generators, seconds)
    return sum_rates(results), (sample_cpu_seconds([cluster.broker.pid])[0] - cpu_before) * 1e6 / sum(
        load.tasks for load in results
    )


def sum_rates(loads: Sequence[LoadResult]) -> float:
    return sum(load.tasks / load.seconds for load in loads)


SCENARIOS: dict[str, Scenario] = {
    "S1": measure_single_client,
    "S1c": measure_many_connections,
    "S2": measure_batches,
    "S3": measure_drain,
    "S4": measure_latency,
    "S5": measure_throughput,
    "S6": measure_memory,
    "S7": measure_failover,
    "S9": measure_backlog,
    "steady": measure_steady_state,
    "tls": measure_tls,
    "features": measure_features,
    "idle": measure_idle,
    "capacity": measure_capacity,
}


# ---- Failover ----
# Measures how long a cluster under load accepts no tasks after its leader is killed.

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
            # The next kill must leave a quorum.
            wait_until(
                lambda: _is_caught_up(cluster),
                "a node did not catch up",
                CAUGHT_UP_SECONDS_MAX,
                cluster.brokers,
                SLOW_POLL_SECONDS,
            )
            time.sleep(WARMUP_SECONDS)
            leader = cluster.wait_for_leader()
            with Client(cluster.addresses) as client:
                client.submit(NOOP)  # Connect before the measurement starts.
                killed_at = time.monotonic()
                leader.kill()
                client.submit(NOOP)
                yield (time.monotonic() - killed_at) * 1e3
            leader.start_ready()


def _is_caught_up(cluster: BenchCluster) -> bool:
    nodes = cluster.client.cluster_status()["nodes"]
    if not all(node["reachable"] for node in nodes):
        return False
    lag = max(node["last"] for node in nodes) - min(node["applied"] for node in nodes)
    return lag <= LAG_MAX and any(node["serving"] for node in nodes)
