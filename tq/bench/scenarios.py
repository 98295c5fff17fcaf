"""What is measured: a function a scenario, each on a fresh broker or cluster, and
their budgets for one and three nodes.

Payloads have 100 bytes, handlers do nothing, and every reply comes after the journal's sync, unless said. A time
runs from before a call to behind its answer.
"""

from __future__ import annotations

import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import attrs

from tq import TaskSpec, limits
from tq.bench import apply_cost as bench_apply_cost
from tq.bench import failover, feature_costs, host_info
from tq.bench.app_tasks import call
from tq.bench.measurements import Measurement, summarize_latencies
from tq.bench.null_listener import NullListener
from tq.bench.preauth_load import KINDS
from tq.bench.processes import TQ_COMMAND, Process, ProcessFailed, find_free_ports
from tq.bench.tasks import MILLISECOND, NOOP, NOOP_THREAD, UNHANDLED
from tq.bench.testbed import OVERTIME_SECONDS, BenchCluster, LoadResult
from tq.bench.tls_testbed import TlsBenchCluster, can_make_certificates
from tq.system import RealClock

WORKERS = 2
SLOTS = 500
FEED_BATCH = 100
BACKLOG_TASKS = 1_000_000
BACKLOG_PRIORITY = 10
DRAIN_TASKS = 10_000
DRAIN_SECONDS_MAX = 60.0
SETTLE_SECONDS = 1.0
TLS_LOAD_SECONDS_MAX = 2.0  # of each load of ``tls``
FLOOD_PER_SECOND = 1_000
FLOOD_EXIT_SECONDS_MAX = 60.0
FLOOD_STARTUP_SECONDS = 2.0  # until they are there
ALTERNATIONS = 3
BROWSERS = 10
BROWSED_QUEUES = 1_000
BROWSERS_SECONDS_MAX = 10.0
ONE_NODE_ONLY = ("apply", "features", "strangers")
"""What is the same with any number of nodes."""
SEPARATE_TABLES = ("features",)
"""Not among the figures of the others."""
APP_TASKS = "tq.bench.app_tasks"


@attrs.frozen
class Scale:
    """How long and how much. ``QUICK`` is for trying: its figures are not to be compared with budgets.

    seconds: of a load of submissions. work_seconds: of one with workers (S5, S9). nodes: of the cluster. kills:
    of S7. featured: tasks with each feature.
    """

    seconds: float = 10.0
    work_seconds: float = 30.0
    samples: int = 500
    backlog_tasks: int = BACKLOG_TASKS
    memory_backlogs: tuple[int, ...] = (0, 100_000, 1_000_000)
    drain_tasks: int = DRAIN_TASKS
    apply_tasks: int = 20_000
    feature_tasks: int = 5_000
    idle_seconds: float = 10.0
    kills: int = 20
    nodes: int = 1

    def pick_budget(self, one: float | None, three: float | None) -> float | None:
        """The one for so many nodes; five and seven have none."""
        return {1: one, 3: three}.get(self.nodes)


FULL = Scale()
QUICK = Scale(
    seconds=0.5, work_seconds=1.0, samples=20, backlog_tasks=2_000, memory_backlogs=(0, 1_000), drain_tasks=1_000, apply_tasks=500, feature_tasks=500,
    idle_seconds=0.5, kills=2,
)  # fmt: skip

Scenario = Callable[[Scale], Iterator[Measurement]]


def measure_single_client(scale: Scale) -> Iterator[Measurement]:
    """One blocking client, one call after the other."""
    with BenchCluster(scale.nodes) as bed:
        (load,) = bed.run_load("one", scale.seconds)
        syncs = bed.describe_syncs()
        (read,) = bed.run_load("reads", scale.seconds / 2)
    yield Measurement(
        "S1",
        "Single submissions, 1 client",
        load.tasks / load.seconds,
        "/s",
        scale.pick_budget(2_000, 900),
        "higher",
        syncs,
        is_headline=True,
    )
    yield Measurement("S1", "p50", load.p50_ms, "ms", scale.pick_budget(0.5, 1.1), "lower")
    yield Measurement("S1", "p99", load.p99_ms, "ms", scale.pick_budget(2, 4), "lower")
    yield Measurement(
        "S1", "Single reads, 1 client", read.tasks / read.seconds, "/s", None, "higher",
        f"p50 {read.p50_ms:.2f} ms, p99 {read.p99_ms:.2f}", is_headline=True,
    )  # fmt: skip
    with BenchCluster(scale.nodes) as bed:
        (load,) = bed.run_load("app-one", scale.seconds)
    note = f"p50 {load.p50_ms:.2f} ms, p99 {load.p99_ms:.2f}"
    yield Measurement(
        "S1", "Single submissions, 1 client, @app.task with JSON", load.tasks / load.seconds, "/s", None, "higher", note
    )


def measure_many_connections(scale: Scale) -> Iterator[Measurement]:
    """64 connections, one task a call each."""
    with BenchCluster(scale.nodes) as bed:
        (load,) = bed.run_load("singles", scale.seconds, connections=64)
        syncs = bed.describe_syncs()
    yield Measurement(
        "S1c",
        "Single submissions, 64 connections",
        load.tasks / load.seconds,
        "/s",
        scale.pick_budget(20_000, 10_000),
        "higher",
        syncs,
        is_headline=True,
    )
    yield Measurement("S1c", "p99", load.p99_ms, "ms", scale.pick_budget(6, 12), "lower")


def measure_batches(scale: Scale) -> Iterator[Measurement]:
    """``submit_many`` of 500."""
    for processes, budget in ((1, scale.pick_budget(100_000, 60_000)), (4, scale.pick_budget(150_000, 80_000))):
        with BenchCluster(scale.nodes) as bed:
            loads = bed.run_load("many", scale.seconds, processes, batch=500)
        note = f"p99 per call {max(load.p99_ms for load in loads):.1f} ms"
        what = f"Batches of 500, {processes} {'process' if processes == 1 else 'processes'}"
        yield Measurement("S2", what, sum_rates(loads), "/s", budget, "higher", note, is_headline=True)


def measure_drain(scale: Scale) -> Iterator[Measurement]:
    """Drain with two workers. They are stopped (SIGSTOP) while the tasks are submitted, so they begin together."""
    with BenchCluster(scale.nodes) as bed:
        bed.start_workers(WORKERS, SLOTS)
        for worker in bed.workers:
            worker.pause()
        bed.fill(scale.drain_tasks, NOOP)
        begun = time.monotonic()
        for worker in bed.workers:
            worker.resume()
        seconds = bed.wait_completed(scale.drain_tasks, DRAIN_SECONDS_MAX) - begun
    note = f"{scale.drain_tasks / seconds:,.0f}/s"
    yield Measurement(
        "S3",
        f"Time for two workers to process {scale.drain_tasks:,} tasks",
        seconds,
        "s",
        scale.pick_budget(0.4, 0.7),
        "lower",
        note,
    )


def measure_latency(scale: Scale) -> Iterator[Measurement]:
    """Submit a task that takes 1 ms and wait for its result, one after the other; the worker waits for each."""
    times, starts = [], []
    payload = b"x" * 100
    with BenchCluster(scale.nodes) as bed:
        bed.start_workers(1, 4)
        for number in range(-scale.samples // 10, scale.samples):
            begun = time.monotonic()
            task = bed.client.submit(MILLISECOND, payload)
            info = bed.client.wait(task.id, 30)
            ended = time.monotonic()
            if number >= 0:  # the first ones warm it up
                times.append(ended - begun)
                starts.append(float(info.result or b"") - begun)
    whole, start = summarize_latencies(times), summarize_latencies(starts)
    yield Measurement(
        "S4", "Latency from submission to result, 1 ms task, p50", whole.p50_ms, "ms", scale.pick_budget(3, 3.5), "lower",
        is_headline=True,
    )  # fmt: skip
    yield Measurement("S4", "p99", whole.p99_ms, "ms", 6, "lower")
    note = f"p50 {start.p50_ms:.2f} ms; includes the submission's disk sync"
    yield Measurement(
        "S8",
        "Latency from submission to start, idle worker, p99",
        start.p99_ms,
        "ms",
        scale.pick_budget(5, 10),
        "lower",
        note,
    )


@attrs.frozen
class EndToEndResult:
    """What S5 saw."""

    per_second: float
    submit: LoadResult
    broker_us: float
    worker_us: float
    submit_us: float  # of the generators, with their looks at what waits
    workers_anonymous_mb: float


def run_end_to_end(bed: BenchCluster, scale: Scale, type: str, feeders: int = 1, kind: str = "feed") -> EndToEndResult:
    """Submit in hundreds and process. Counted between two looks, inside the generator's time."""
    seconds = scale.work_seconds
    feeding = bed.prepare_load(kind, seconds + SETTLE_SECONDS, feeders, batch=FEED_BATCH, type=type)
    bed.start_load(feeding)
    time.sleep(min(SETTLE_SECONDS, seconds / 4))  # let it become even
    workers = len(bed.workers)
    pids = [bed.broker.pid, *(worker.pid for worker in bed.workers), *(process.pid for process in feeding)]
    first, used, begun = bed.count_tasks()["completed"], sample_cpu_seconds(pids), time.monotonic()
    time.sleep(seconds * 3 / 4)
    done, spent = (
        bed.count_tasks()["completed"] - first,
        [b - a for a, b in zip(used, sample_cpu_seconds(pids), strict=True)],
    )
    took = time.monotonic() - begun
    memory = max(host_info.read_memory_mb(worker.pid)[0] for worker in bed.workers)
    loads = bed.finish_load(feeding, seconds)
    slowest = max(loads, key=lambda load: load.p99_ms)
    broker_us, *rest_us = [seconds * 1e6 / done for seconds in spent]
    return EndToEndResult(done / took, slowest, broker_us, sum(rest_us[:workers]), sum(rest_us[workers:]), memory)


def sample_cpu_seconds(pids: Sequence[int]) -> list[float]:
    return [host_info.read_cpu_seconds(pid) for pid in pids]


def measure_throughput(scale: Scale) -> Iterator[Measurement]:
    """Real worker processes under a generator that submits hundreds."""
    with BenchCluster(scale.nodes) as bed:
        bed.start_workers(WORKERS, SLOTS)
        at_rest_mb = host_info.read_memory_mb(bed.workers[0].pid)
        run = run_end_to_end(bed, scale, NOOP)
        syncs = bed.describe_syncs()
    yield Measurement(
        "S5", "End-to-end throughput, async handler", run.per_second, "tasks/s", scale.pick_budget(20_000, 12_000),
        "higher", syncs, is_headline=True,
    )  # fmt: skip
    yield Measurement("S5", "Submission latency, p99", run.submit.p99_ms, "ms", scale.pick_budget(10, 20), "lower")
    yield Measurement(
        "S5",
        "Broker CPU time per task",
        run.broker_us,
        "µs",
        35,
        "lower",
        "target: 20 for the state machine, 15 for the rest",
    )
    note = f"in S5; submitting costs {run.submit_us:.0f} µs per task"
    yield Measurement("worker", "Worker CPU time per task, async handler", run.worker_us, "µs", 60, "lower", note)
    yield Measurement(
        "worker", "Idle worker memory (resident)", at_rest_mb[1], "MB", 60, "lower", f"anonymous {at_rest_mb[0]:.0f} MB"
    )
    with BenchCluster(scale.nodes) as bed:
        bed.start_workers(WORKERS, SLOTS)
        run = run_end_to_end(bed, scale, NOOP_THREAD)
    note = f"worker {run.worker_us:.0f} µs per task; submission p99 {run.submit.p99_ms:.1f} ms"
    yield Measurement("S5", "End-to-end throughput, thread handler", run.per_second, "tasks/s", None, "higher", note)
    with BenchCluster(scale.nodes) as bed:
        bed.start_workers(WORKERS, SLOTS, APP_TASKS)
        run = run_end_to_end(bed, scale, call.name, kind="app-feed")
    note = (
        f"broker {run.broker_us:.0f}, worker {run.worker_us:.0f}, submit {run.submit_us:.0f} µs per task; "
        f"submission p99 {run.submit.p99_ms:.1f} ms"
    )
    yield Measurement(
        "S5", "End-to-end throughput, async @app.task with JSON", run.per_second, "tasks/s", scale.pick_budget(20_000, 12_000),
        "higher", note, is_headline=True,
    )  # fmt: skip
    for kind, name in (("async", NOOP), ("thread", NOOP_THREAD)):
        with BenchCluster(scale.nodes) as bed:
            bed.start_workers(1, limits.WORKER_CONCURRENCY_DEFAULT)
            run = run_end_to_end(bed, scale, name)
        yield Measurement(
            "S5", f"One worker with default settings, {kind} handler", run.per_second, "tasks/s", scale.pick_budget(15_000, 8_000),
            "higher", f"broker {run.broker_us:.0f}, worker {run.worker_us:.0f} µs per task", is_headline=True,
        )  # fmt: skip


def measure_memory(scale: Scale) -> Iterator[Measurement]:
    """Memory of a broker under a number of waiting tasks."""
    budgets = {0: (50, 60), 100_000: (120, 130), 1_000_000: (450, 480)}
    with BenchCluster(scale.nodes) as bed:
        held = 0
        for count in scale.memory_backlogs:
            bed.fill(count - held, NOOP)
            held = count
            time.sleep(SETTLE_SECONDS)  # the last checkpoint
            anonymous, resident = host_info.read_memory_mb(bed.broker.pid)
            note = f"resident {resident:.0f} MB, including the store's mapped pages"
            yield Measurement(
                "S6",
                f"Broker memory (anonymous), {count:,} pending tasks",
                anonymous,
                "MB",
                scale.pick_budget(*budgets.get(count, (None, None))),
                "lower",
                note,
                is_headline=True,
            )


def measure_failover(scale: Scale) -> Iterator[Measurement]:
    """Kill the leader under the load of S5 again and again: how long until another one accepts a task."""
    what = "Failover time after killing the leader"
    if scale.nodes == 1:
        yield Measurement("S7", what, None, "ms", None, "lower", "requires a cluster: run `tq bench --nodes 3 S7`")
        return
    for profile, median, worst in (("default", 1_000, 2_000), ("fast", 300, 600)):
        times = sorted(failover.measure_failovers_ms(scale.nodes, profile, scale.kills))
        note = " ".join(f"{time_ms:.0f}" for time_ms in times)
        yield Measurement(
            "S7", f"{what}, profile {profile}, median of {len(times)}", statistics.median(times), "ms",
            scale.pick_budget(None, median), "lower", note, is_headline=True,
        )  # fmt: skip
        yield Measurement("S7", "Maximum", times[-1], "ms", scale.pick_budget(None, worst), "lower")


def measure_backlog(scale: Scale) -> Iterator[Measurement]:
    """A million tasks behind: S5 again, compared with S5 without them in the same run; singles beside bulk."""
    with BenchCluster(scale.nodes) as bed:
        bed.start_workers(WORKERS, SLOTS)
        alone = run_end_to_end(bed, scale, NOOP)
    with BenchCluster(scale.nodes) as bed:
        bed.fill(scale.backlog_tasks, NOOP, priority=BACKLOG_PRIORITY)
        singles = bed.prepare_load("singles", scale.seconds, connections=64)
        bulk = bed.prepare_load("many", scale.seconds, 2, batch=500, priority=BACKLOG_PRIORITY)
        bed.start_load(singles, bulk)
        (single,) = bed.finish_load(singles, scale.seconds)
        bulk_rate = sum_rates(bed.finish_load(bulk, scale.seconds))
        bed.start_workers(WORKERS, SLOTS)
        behind = run_end_to_end(bed, scale, NOOP)
    note = f"{behind.per_second:,.0f}/s, baseline {alone.per_second:,.0f}/s; broker {behind.broker_us:.0f} µs per task"
    yield Measurement(
        "S9", f"Throughput with a backlog of {scale.backlog_tasks:,} tasks, relative to S5", behind.per_second / alone.per_second, "",
        0.8, "higher", note,
    )  # fmt: skip
    note = f"{single.tasks / single.seconds:,.0f}/s, alongside {bulk_rate:,.0f}/s in batches"
    yield Measurement(
        "S9",
        "Single submissions alongside two batch clients, p99",
        single.p99_ms,
        "ms",
        scale.pick_budget(20, 30),
        "lower",
        note,
    )


def measure_apply(scale: Scale) -> Iterator[Measurement]:
    """The machine and the store alone, without broker, journal and wire."""
    with bench_apply_cost.open_stores() as stores:
        figures = bench_apply_cost.measure_best(
            bench_apply_cost.ApplyBenchmark(stores["lmdb"], RealClock().monotonic_s), scale.apply_tasks
        )
    note = " · ".join(f"{kind} {figure:.1f}" for kind, figure in figures.items())
    total = sum(figure for kind, figure in figures.items() if kind != "session")
    yield Measurement("apply", "State machine time per task (submit, claim and report)", total, "µs", 20, "lower", note)


def measure_features(scale: Scale) -> Iterator[Measurement]:
    """The leader's processor time for a task, by what the task has."""
    for what, us in feature_costs.measure_costs(scale.feature_tasks):
        yield Measurement("features", what, us, "µs", None, "lower", is_headline=True)


def measure_idle(scale: Scale) -> Iterator[Measurement]:
    """A broker doing nothing; and one with a worker that waits."""
    for workers, budget in ((0, scale.pick_budget(1.0, 1.5)), (1, None)):
        with BenchCluster(scale.nodes) as bed:
            if workers:
                bed.start_workers(workers, 4)
            bed.client.close()
            time.sleep(SETTLE_SECONDS)
            used, begun = sample_cpu_seconds([bed.broker.pid]), time.monotonic()
            time.sleep(scale.idle_seconds)
            share = (sample_cpu_seconds([bed.broker.pid])[0] - used[0]) / (time.monotonic() - begun) * 100
        what = "Idle broker CPU, share of one core" + (", with an idle worker" if workers else "")
        yield Measurement("idle", what, share, "%", budget, "lower", is_headline=not workers)


def measure_tls(scale: Scale) -> Iterator[Measurement]:
    """What keys and TLS cost: each load first without and then with them, on two
    clusters that are at rest otherwise."""
    about = "TLS and API key"
    if not can_make_certificates():
        yield Measurement(
            "tls", about, None, "/s", None, "higher", "requires certificates: run `pip install cryptography`"
        )
        return
    seconds = min(scale.seconds, TLS_LOAD_SECONDS_MAX)
    short = attrs.evolve(scale, work_seconds=min(scale.work_seconds, TLS_LOAD_SECONDS_MAX))
    with (
        tempfile.TemporaryDirectory(prefix="tq-bench-") as folder,
        BenchCluster(scale.nodes) as plain,
        TlsBenchCluster(scale.nodes, Path(folder)) as guarded,
    ):
        beds = (plain, guarded)
        pairs = {
            "Single submissions, 1 client": [run_submissions(bed, "one", seconds) for bed in beds],
            "Batches of 500, 1 process": [run_submissions(bed, "many", seconds, batch=500) for bed in beds],
        }
        for bed in beds:
            bed.start_workers(WORKERS, SLOTS)
        runs = [run_end_to_end(bed, short, NOOP) for bed in beds]
        pairs["End-to-end throughput, async handler"] = [(run.per_second, run.broker_us) for run in runs]
    for what, ((without, without_us), (per_second, broker_us)) in pairs.items():
        note = f"broker {broker_us:.0f} µs per task, baseline {without_us:.0f}"
        yield Measurement(
            "tls", f"{about}: {what}", per_second, "/s", None, "higher", note, is_headline=True, without=without
        )  # fmt: skip


def measure_connection_flood(scale: Scale) -> Iterator[Measurement]:
    """A client with a key over TLS beside connections that lead to nothing: to its broker, and by turns to a decoy, for
    those who make them need the same processors."""
    about = "Batches of 100 during a connection flood"
    if not can_make_certificates():
        yield Measurement(
            "strangers", about, None, "/s", None, "higher", "requires certificates: run `pip install cryptography`"
        )
        return
    count = int(FLOOD_PER_SECOND * scale.seconds)
    with (
        tempfile.TemporaryDirectory(prefix="tq-bench-") as folder,
        TlsBenchCluster(1, Path(folder)) as bed,
        NullListener() as decoy,
    ):
        for kind in KINDS:
            turns = [
                [
                    _submit_during_flood(bed, scale.seconds, kind, count, address)
                    for address in (bed.broker.address, decoy.address)
                ]
                for _ in range(ALTERNATIONS)
            ]
            (per_second, us), (without, without_us) = (
                map(statistics.mean, zip(*runs, strict=True)) for runs in zip(*turns, strict=True)
            )
            taken = per_second * (us - without_us) / 1e4
            yield Measurement(
                "strangers", f"{about} ({count:,} connections, {kind})", per_second, "/s", None, "higher",
                f"broker {us:.1f} µs per task, baseline {without_us:.1f}; the flood uses {taken:.0f} % of a core", without=without,
            )  # fmt: skip


def measure_web_ui_load(scale: Scale) -> Iterator[Measurement]:
    """What ten people who look at the overview cost S5, with a thousand queues: by turns without and with them."""
    seconds = min(scale.work_seconds, BROWSERS_SECONDS_MAX)
    short = attrs.evolve(scale, work_seconds=seconds)
    with BenchCluster(scale.nodes) as bed:
        for at in range(0, scale.backlog_tasks, BROWSED_QUEUES):
            bed.client.submit_many(
                [
                    TaskSpec(UNHANDLED, b"x" * 100, f"queue-{n:04}")
                    for n in range(min(BROWSED_QUEUES, scale.backlog_tasks - at))
                ]
            )
        bed.start_workers(WORKERS, SLOTS)
        address = f"127.0.0.1:{find_free_ports(1)[0]}"
        page = bed.sandbox.process("page", [*TQ_COMMAND, "web", "--brokers", bed.addresses, "--listen", address])
        page.start()
        term, said = bed.client.stats()["raft"]["term"], ""
        rates: tuple[list[float], list[float]] = ([], [])
        for turn in range(2 * ALTERNATIONS):
            argv = [sys.executable, "-m", "tq.bench.web_ui_load", "--address", address]
            argv += ["--count", str(BROWSERS), "--seconds", str(seconds + SETTLE_SECONDS)]
            people = bed.sandbox.process(f"people-{turn}", argv)
            if turn % 2:
                people.start()
            rates[turn % 2].append(run_end_to_end(bed, short, NOOP).per_second)
            if turn % 2:
                if people.wait(seconds + OVERTIME_SECONDS):
                    raise ProcessFailed(f"the web UI load generator failed\n{people.tail()}\n{page.tail()}")
                said = people.tail(1).partition("| ")[2]
        elections = bed.client.stats()["raft"]["term"] - term
    without, beside = map(statistics.mean, rates)
    yield Measurement(
        "browsers", f"S5 throughput lost to {BROWSERS} web UI users", 100 * (1 - beside / without), "%", 3, "lower",
        f"{beside:,.0f} tasks/s, baseline {without:,.0f}; {elections} elections; {said}",
    )  # fmt: skip


def _submit_during_flood(bed: BenchCluster, seconds: float, kind: str, count: int, address: str) -> tuple[float, float]:
    """What is submitted while so many strangers come to ``address``."""
    loads = bed.prepare_load("many", seconds, batch=100, type=UNHANDLED)
    argv = [sys.executable, "-m", "tq.bench.preauth_load", kind, "--address", address]
    argv += ["--count", str(count), "--seconds", str(seconds + FLOOD_STARTUP_SECONDS)]
    crowd = bed.sandbox.process("strangers", argv)
    crowd.start()
    found = run_submissions(bed, "many", seconds, loads=loads)
    if crowd.wait(seconds + FLOOD_EXIT_SECONDS_MAX):
        raise ProcessFailed(f"the connection flood generator failed\n{crowd.tail()}")
    return found


def run_submissions(
    bed: BenchCluster, kind: str, seconds: float, batch: int = 1, loads: Sequence[Process] | None = None
) -> tuple[float, float]:
    """Tasks a second that stay waiting, and the broker's processor time for each in µs. loads: prepared before."""
    begun = loads or bed.prepare_load(kind, seconds, batch=batch, type=UNHANDLED)
    bed.start_load(begun)
    used = sample_cpu_seconds([bed.broker.pid])[0]
    done = bed.finish_load(begun, seconds)
    return sum_rates(done), (sample_cpu_seconds([bed.broker.pid])[0] - used) * 1e6 / sum(load.tasks for load in done)


def sum_rates(loads: Sequence[LoadResult]) -> float:
    return sum(load.tasks / load.seconds for load in loads)


SCENARIOS: dict[str, Scenario] = {
    "S1": measure_single_client, "S1c": measure_many_connections, "S2": measure_batches, "S3": measure_drain, "S4": measure_latency, "S5": measure_throughput, "S6": measure_memory, "S7": measure_failover, "S9": measure_backlog,
    "tls": measure_tls, "strangers": measure_connection_flood, "browsers": measure_web_ui_load, "apply": measure_apply, "features": measure_features, "idle": measure_idle,
}  # fmt: skip
