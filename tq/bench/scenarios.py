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
from tq.bench.measurements import Line, spread
from tq.bench.null_listener import Decoy
from tq.bench.preauth_load import KINDS
from tq.bench.processes import TQ, Process, ProcessFailed, free_ports
from tq.bench.tasks import MILLISECOND, NOOP, NOOP_THREAD, UNHANDLED
from tq.bench.testbed import OVERTIME_SECONDS, Bed, Load
from tq.bench.tls_testbed import GuardedBed, can_make_certificates
from tq.system import RealClock

WORKERS = 2
SLOTS = 500
FEED_BATCH = 100
BEHIND = 1_000_000
BEHIND_PRIORITY = 10
DRAIN_TASKS = 10_000
DRAIN_SECONDS_MAX = 60.0
SETTLE_SECONDS = 1.0
PAIR_SECONDS_MAX = 2.0  # of each load of ``tls``
STRANGERS_PER_SECOND = 1_000
CROWD_SECONDS_MAX = 60.0
LEAD_SECONDS = 2.0  # until they are there
TURNS = 3
BROWSERS = 10
BROWSED_QUEUES = 1_000
BROWSERS_SECONDS_MAX = 10.0
ONE_NODE_ONLY = ("apply", "features", "strangers")
"""What is the same with any number of nodes."""
OWN_TABLE = ("features",)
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
    behind: int = BEHIND
    memory: tuple[int, ...] = (0, 100_000, 1_000_000)
    drain: int = DRAIN_TASKS
    apply_tasks: int = 20_000
    featured: int = 5_000
    idle_seconds: float = 10.0
    kills: int = 20
    nodes: int = 1

    def budget(self, one: float | None, three: float | None) -> float | None:
        """The one for so many nodes; five and seven have none."""
        return {1: one, 3: three}.get(self.nodes)


FULL = Scale()
QUICK = Scale(
    seconds=0.5, work_seconds=1.0, samples=20, behind=2_000, memory=(0, 1_000), drain=1_000, apply_tasks=500, featured=500,
    idle_seconds=0.5, kills=2,
)  # fmt: skip

Scenario = Callable[[Scale], Iterator[Line]]


def s1(scale: Scale) -> Iterator[Line]:
    """One blocking client, one call after the other."""
    with Bed(scale.nodes) as bed:
        (load,) = bed.load("one", scale.seconds)
        syncs = bed.syncs()
        (read,) = bed.load("reads", scale.seconds / 2)
    yield Line(
        "S1",
        "Single submissions, 1 client",
        load.tasks / load.seconds,
        "/s",
        scale.budget(2_000, 900),
        "higher",
        syncs,
        is_headline=True,
    )
    yield Line("S1", "p50", load.p50_ms, "ms", scale.budget(0.5, 1.1), "lower")
    yield Line("S1", "p99", load.p99_ms, "ms", scale.budget(2, 4), "lower")
    yield Line(
        "S1", "Single reads, 1 client", read.tasks / read.seconds, "/s", None, "higher",
        f"p50 {read.p50_ms:.2f} ms, p99 {read.p99_ms:.2f}", is_headline=True,
    )  # fmt: skip
    with Bed(scale.nodes) as bed:
        (load,) = bed.load("app-one", scale.seconds)
    note = f"p50 {load.p50_ms:.2f} ms, p99 {load.p99_ms:.2f}"
    yield Line(
        "S1", "Single submissions, 1 client, @app.task with JSON", load.tasks / load.seconds, "/s", None, "higher", note
    )


def s1c(scale: Scale) -> Iterator[Line]:
    """64 connections, one task a call each."""
    with Bed(scale.nodes) as bed:
        (load,) = bed.load("singles", scale.seconds, connections=64)
        syncs = bed.syncs()
    yield Line(
        "S1c",
        "Single submissions, 64 connections",
        load.tasks / load.seconds,
        "/s",
        scale.budget(20_000, 10_000),
        "higher",
        syncs,
        is_headline=True,
    )
    yield Line("S1c", "p99", load.p99_ms, "ms", scale.budget(6, 12), "lower")


def s2(scale: Scale) -> Iterator[Line]:
    """``submit_many`` of 500."""
    for processes, budget in ((1, scale.budget(100_000, 60_000)), (4, scale.budget(150_000, 80_000))):
        with Bed(scale.nodes) as bed:
            loads = bed.load("many", scale.seconds, processes, batch=500)
        note = f"p99 per call {max(load.p99_ms for load in loads):.1f} ms"
        what = f"Batches of 500, {processes} {'process' if processes == 1 else 'processes'}"
        yield Line("S2", what, rate(loads), "/s", budget, "higher", note, is_headline=True)


def s3(scale: Scale) -> Iterator[Line]:
    """Drain with two workers. They are stopped (SIGSTOP) while the tasks are submitted, so they begin together."""
    with Bed(scale.nodes) as bed:
        bed.start_workers(WORKERS, SLOTS)
        for worker in bed.workers:
            worker.pause()
        bed.fill(scale.drain, NOOP)
        begun = time.monotonic()
        for worker in bed.workers:
            worker.resume()
        seconds = bed.wait_completed(scale.drain, DRAIN_SECONDS_MAX) - begun
    note = f"{scale.drain / seconds:,.0f}/s"
    yield Line(
        "S3",
        f"Time for two workers to process {scale.drain:,} tasks",
        seconds,
        "s",
        scale.budget(0.4, 0.7),
        "lower",
        note,
    )


def s4_s8(scale: Scale) -> Iterator[Line]:
    """Submit a task that takes 1 ms and wait for its result, one after the other; the worker waits for each."""
    times, starts = [], []
    payload = b"x" * 100
    with Bed(scale.nodes) as bed:
        bed.start_workers(1, 4)
        for number in range(-scale.samples // 10, scale.samples):
            begun = time.monotonic()
            task = bed.client.submit(MILLISECOND, payload)
            info = bed.client.wait(task.id, 30)
            ended = time.monotonic()
            if number >= 0:  # the first ones warm it up
                times.append(ended - begun)
                starts.append(float(info.result or b"") - begun)
    whole, start = spread(times), spread(starts)
    yield Line(
        "S4", "Latency from submission to result, 1 ms task, p50", whole.p50_ms, "ms", scale.budget(3, 3.5), "lower",
        is_headline=True,
    )  # fmt: skip
    yield Line("S4", "p99", whole.p99_ms, "ms", 6, "lower")
    note = f"p50 {start.p50_ms:.2f} ms; includes the submission's disk sync"
    yield Line(
        "S8",
        "Latency from submission to start, idle worker, p99",
        start.p99_ms,
        "ms",
        scale.budget(5, 10),
        "lower",
        note,
    )


@attrs.frozen
class Work:
    """What S5 saw."""

    per_second: float
    submit: Load
    broker_us: float
    worker_us: float
    submit_us: float  # of the generators, with their looks at what waits
    workers_anonymous_mb: float


def work(bed: Bed, scale: Scale, type: str, feeders: int = 1, kind: str = "feed") -> Work:
    """Submit in hundreds and process. Counted between two looks, inside the generator's time."""
    seconds = scale.work_seconds
    feeding = bed.prepare(kind, seconds + SETTLE_SECONDS, feeders, batch=FEED_BATCH, type=type)
    bed.go(feeding)
    time.sleep(min(SETTLE_SECONDS, seconds / 4))  # let it become even
    workers = len(bed.workers)
    pids = [bed.broker.pid, *(worker.pid for worker in bed.workers), *(process.pid for process in feeding)]
    first, used, begun = bed.counts()["completed"], cpu(pids), time.monotonic()
    time.sleep(seconds * 3 / 4)
    done, spent = bed.counts()["completed"] - first, [b - a for a, b in zip(used, cpu(pids), strict=True)]
    took = time.monotonic() - begun
    memory = max(host_info.memory_mb(worker.pid)[0] for worker in bed.workers)
    loads = bed.finish(feeding, seconds)
    slowest = max(loads, key=lambda load: load.p99_ms)
    broker_us, *rest_us = [seconds * 1e6 / done for seconds in spent]
    return Work(done / took, slowest, broker_us, sum(rest_us[:workers]), sum(rest_us[workers:]), memory)


def cpu(pids: Sequence[int]) -> list[float]:
    return [host_info.processor_seconds(pid) for pid in pids]


def s5(scale: Scale) -> Iterator[Line]:
    """Real worker processes under a generator that submits hundreds."""
    with Bed(scale.nodes) as bed:
        bed.start_workers(WORKERS, SLOTS)
        at_rest_mb = host_info.memory_mb(bed.workers[0].pid)
        run = work(bed, scale, NOOP)
        syncs = bed.syncs()
    yield Line(
        "S5", "End-to-end throughput, async handler", run.per_second, "tasks/s", scale.budget(20_000, 12_000),
        "higher", syncs, is_headline=True,
    )  # fmt: skip
    yield Line("S5", "Submission latency, p99", run.submit.p99_ms, "ms", scale.budget(10, 20), "lower")
    yield Line(
        "S5",
        "Broker CPU time per task",
        run.broker_us,
        "µs",
        35,
        "lower",
        "target: 20 for the state machine, 15 for the rest",
    )
    note = f"in S5; submitting costs {run.submit_us:.0f} µs per task"
    yield Line("worker", "Worker CPU time per task, async handler", run.worker_us, "µs", 60, "lower", note)
    yield Line(
        "worker", "Idle worker memory (resident)", at_rest_mb[1], "MB", 60, "lower", f"anonymous {at_rest_mb[0]:.0f} MB"
    )
    with Bed(scale.nodes) as bed:
        bed.start_workers(WORKERS, SLOTS)
        run = work(bed, scale, NOOP_THREAD)
    note = f"worker {run.worker_us:.0f} µs per task; submission p99 {run.submit.p99_ms:.1f} ms"
    yield Line("S5", "End-to-end throughput, thread handler", run.per_second, "tasks/s", None, "higher", note)
    with Bed(scale.nodes) as bed:
        bed.start_workers(WORKERS, SLOTS, APP_TASKS)
        run = work(bed, scale, call.name, kind="app-feed")
    note = (
        f"broker {run.broker_us:.0f}, worker {run.worker_us:.0f}, submit {run.submit_us:.0f} µs per task; "
        f"submission p99 {run.submit.p99_ms:.1f} ms"
    )
    yield Line(
        "S5", "End-to-end throughput, async @app.task with JSON", run.per_second, "tasks/s", scale.budget(20_000, 12_000),
        "higher", note, is_headline=True,
    )  # fmt: skip
    for kind, name in (("async", NOOP), ("thread", NOOP_THREAD)):
        with Bed(scale.nodes) as bed:
            bed.start_workers(1, limits.WORKER_CONCURRENCY_DEFAULT)
            run = work(bed, scale, name)
        yield Line(
            "S5", f"One worker with default settings, {kind} handler", run.per_second, "tasks/s", scale.budget(15_000, 8_000),
            "higher", f"broker {run.broker_us:.0f}, worker {run.worker_us:.0f} µs per task", is_headline=True,
        )  # fmt: skip


def s6(scale: Scale) -> Iterator[Line]:
    """Memory of a broker under a number of waiting tasks."""
    budgets = {0: (50, 60), 100_000: (120, 130), 1_000_000: (450, 480)}
    with Bed(scale.nodes) as bed:
        held = 0
        for count in scale.memory:
            bed.fill(count - held, NOOP)
            held = count
            time.sleep(SETTLE_SECONDS)  # the last checkpoint
            anonymous, resident = host_info.memory_mb(bed.broker.pid)
            note = f"resident {resident:.0f} MB, including the store's mapped pages"
            yield Line(
                "S6",
                f"Broker memory (anonymous), {count:,} pending tasks",
                anonymous,
                "MB",
                scale.budget(*budgets.get(count, (None, None))),
                "lower",
                note,
                is_headline=True,
            )


def s7(scale: Scale) -> Iterator[Line]:
    """Kill the leader under the load of S5 again and again: how long until another one accepts a task."""
    what = "Failover time after killing the leader"
    if scale.nodes == 1:
        yield Line("S7", what, None, "ms", None, "lower", "requires a cluster: run `tq bench --nodes 3 S7`")
        return
    for profile, median, worst in (("default", 1_000, 2_000), ("fast", 300, 600)):
        times = sorted(failover.pauses_ms(scale.nodes, profile, scale.kills))
        note = " ".join(f"{time_ms:.0f}" for time_ms in times)
        yield Line(
            "S7", f"{what}, profile {profile}, median of {len(times)}", statistics.median(times), "ms",
            scale.budget(None, median), "lower", note, is_headline=True,
        )  # fmt: skip
        yield Line("S7", "Maximum", times[-1], "ms", scale.budget(None, worst), "lower")


def s9(scale: Scale) -> Iterator[Line]:
    """A million tasks behind: S5 again, compared with S5 without them in the same run; singles beside bulk."""
    with Bed(scale.nodes) as bed:
        bed.start_workers(WORKERS, SLOTS)
        alone = work(bed, scale, NOOP)
    with Bed(scale.nodes) as bed:
        bed.fill(scale.behind, NOOP, priority=BEHIND_PRIORITY)
        singles = bed.prepare("singles", scale.seconds, connections=64)
        bulk = bed.prepare("many", scale.seconds, 2, batch=500, priority=BEHIND_PRIORITY)
        bed.go(singles, bulk)
        (single,) = bed.finish(singles, scale.seconds)
        bulk_rate = rate(bed.finish(bulk, scale.seconds))
        bed.start_workers(WORKERS, SLOTS)
        behind = work(bed, scale, NOOP)
    note = f"{behind.per_second:,.0f}/s, baseline {alone.per_second:,.0f}/s; broker {behind.broker_us:.0f} µs per task"
    yield Line(
        "S9", f"Throughput with a backlog of {scale.behind:,} tasks, relative to S5", behind.per_second / alone.per_second, "",
        0.8, "higher", note,
    )  # fmt: skip
    note = f"{single.tasks / single.seconds:,.0f}/s, alongside {bulk_rate:,.0f}/s in batches"
    yield Line(
        "S9",
        "Single submissions alongside two batch clients, p99",
        single.p99_ms,
        "ms",
        scale.budget(20, 30),
        "lower",
        note,
    )


def apply_cost(scale: Scale) -> Iterator[Line]:
    """The machine and the store alone, without broker, journal and wire."""
    with bench_apply_cost.stores() as stores:
        figures = bench_apply_cost.best(
            bench_apply_cost.Bench(stores["lmdb"], RealClock().monotonic_s), scale.apply_tasks
        )
    note = " · ".join(f"{kind} {figure:.1f}" for kind, figure in figures.items())
    total = sum(figure for kind, figure in figures.items() if kind != "session")
    yield Line("apply", "State machine time per task (submit, claim and report)", total, "µs", 20, "lower", note)


def features_cost(scale: Scale) -> Iterator[Line]:
    """The leader's processor time for a task, by what the task has."""
    for what, us in feature_costs.costs(scale.featured):
        yield Line("features", what, us, "µs", None, "lower", is_headline=True)


def idle(scale: Scale) -> Iterator[Line]:
    """A broker doing nothing; and one with a worker that waits."""
    for workers, budget in ((0, scale.budget(1.0, 1.5)), (1, None)):
        with Bed(scale.nodes) as bed:
            if workers:
                bed.start_workers(workers, 4)
            bed.client.close()
            time.sleep(SETTLE_SECONDS)
            used, begun = cpu([bed.broker.pid]), time.monotonic()
            time.sleep(scale.idle_seconds)
            share = (cpu([bed.broker.pid])[0] - used[0]) / (time.monotonic() - begun) * 100
        what = "Idle broker CPU, share of one core" + (", with an idle worker" if workers else "")
        yield Line("idle", what, share, "%", budget, "lower", is_headline=not workers)


def tls(scale: Scale) -> Iterator[Line]:
    """What keys and TLS cost: each load first without and then with them, on two
    clusters that are at rest otherwise."""
    about = "TLS and API key"
    if not can_make_certificates():
        yield Line("tls", about, None, "/s", None, "higher", "requires certificates: run `pip install cryptography`")
        return
    seconds = min(scale.seconds, PAIR_SECONDS_MAX)
    short = attrs.evolve(scale, work_seconds=min(scale.work_seconds, PAIR_SECONDS_MAX))
    with (
        tempfile.TemporaryDirectory(prefix="tq-bench-") as folder,
        Bed(scale.nodes) as plain,
        GuardedBed(scale.nodes, Path(folder)) as guarded,
    ):
        beds = (plain, guarded)
        pairs = {
            "Single submissions, 1 client": [submitted(bed, "one", seconds) for bed in beds],
            "Batches of 500, 1 process": [submitted(bed, "many", seconds, batch=500) for bed in beds],
        }
        for bed in beds:
            bed.start_workers(WORKERS, SLOTS)
        runs = [work(bed, short, NOOP) for bed in beds]
        pairs["End-to-end throughput, async handler"] = [(run.per_second, run.broker_us) for run in runs]
    for what, ((without, without_us), (per_second, broker_us)) in pairs.items():
        note = f"broker {broker_us:.0f} µs per task, baseline {without_us:.0f}"
        yield Line(
            "tls", f"{about}: {what}", per_second, "/s", None, "higher", note, is_headline=True, without=without
        )  # fmt: skip


def strangers(scale: Scale) -> Iterator[Line]:
    """A client with a key over TLS beside connections that lead to nothing: to its broker, and by turns to a decoy, for
    those who make them need the same processors."""
    about = "Batches of 100 during a connection flood"
    if not can_make_certificates():
        yield Line(
            "strangers", about, None, "/s", None, "higher", "requires certificates: run `pip install cryptography`"
        )
        return
    count = int(STRANGERS_PER_SECOND * scale.seconds)
    with (
        tempfile.TemporaryDirectory(prefix="tq-bench-") as folder,
        GuardedBed(1, Path(folder)) as bed,
        Decoy() as decoy,
    ):
        for kind in KINDS:
            turns = [
                [_beside(bed, scale.seconds, kind, count, address) for address in (bed.broker.address, decoy.address)]
                for _ in range(TURNS)
            ]
            (per_second, us), (without, without_us) = (
                map(statistics.mean, zip(*runs, strict=True)) for runs in zip(*turns, strict=True)
            )
            taken = per_second * (us - without_us) / 1e4
            yield Line(
                "strangers", f"{about} ({count:,} connections, {kind})", per_second, "/s", None, "higher",
                f"broker {us:.1f} µs per task, baseline {without_us:.1f}; the flood uses {taken:.0f} % of a core", without=without,
            )  # fmt: skip


def browsers(scale: Scale) -> Iterator[Line]:
    """What ten people who look at the overview cost S5, with a thousand queues: by turns without and with them."""
    seconds = min(scale.work_seconds, BROWSERS_SECONDS_MAX)
    short = attrs.evolve(scale, work_seconds=seconds)
    with Bed(scale.nodes) as bed:
        for at in range(0, scale.behind, BROWSED_QUEUES):
            bed.client.submit_many(
                [
                    TaskSpec(UNHANDLED, b"x" * 100, f"queue-{n:04}")
                    for n in range(min(BROWSED_QUEUES, scale.behind - at))
                ]
            )
        bed.start_workers(WORKERS, SLOTS)
        address = f"127.0.0.1:{free_ports(1)[0]}"
        page = bed.ground.process("page", [*TQ, "web", "--brokers", bed.addresses, "--listen", address])
        page.start()
        term, said = bed.client.stats()["raft"]["term"], ""
        rates: tuple[list[float], list[float]] = ([], [])
        for turn in range(2 * TURNS):
            argv = [sys.executable, "-m", "tq.bench.web_ui_load", "--address", address]
            argv += ["--count", str(BROWSERS), "--seconds", str(seconds + SETTLE_SECONDS)]
            people = bed.ground.process(f"people-{turn}", argv)
            if turn % 2:
                people.start()
            rates[turn % 2].append(work(bed, short, NOOP).per_second)
            if turn % 2:
                if people.wait(seconds + OVERTIME_SECONDS):
                    raise ProcessFailed(f"the web UI load generator failed\n{people.tail()}\n{page.tail()}")
                said = people.tail(1).partition("| ")[2]
        elections = bed.client.stats()["raft"]["term"] - term
    without, beside = map(statistics.mean, rates)
    yield Line(
        "browsers", f"S5 throughput lost to {BROWSERS} web UI users", 100 * (1 - beside / without), "%", 3, "lower",
        f"{beside:,.0f} tasks/s, baseline {without:,.0f}; {elections} elections; {said}",
    )  # fmt: skip


def _beside(bed: Bed, seconds: float, kind: str, count: int, address: str) -> tuple[float, float]:
    """What is submitted while so many strangers come to ``address``."""
    loads = bed.prepare("many", seconds, batch=100, type=UNHANDLED)
    argv = [sys.executable, "-m", "tq.bench.preauth_load", kind, "--address", address]
    argv += ["--count", str(count), "--seconds", str(seconds + LEAD_SECONDS)]
    crowd = bed.ground.process("strangers", argv)
    crowd.start()
    found = submitted(bed, "many", seconds, loads=loads)
    if crowd.wait(seconds + CROWD_SECONDS_MAX):
        raise ProcessFailed(f"the connection flood generator failed\n{crowd.tail()}")
    return found


def submitted(
    bed: Bed, kind: str, seconds: float, batch: int = 1, loads: Sequence[Process] | None = None
) -> tuple[float, float]:
    """Tasks a second that stay waiting, and the broker's processor time for each in µs. loads: prepared before."""
    begun = loads or bed.prepare(kind, seconds, batch=batch, type=UNHANDLED)
    bed.go(begun)
    used = cpu([bed.broker.pid])[0]
    done = bed.finish(begun, seconds)
    return rate(done), (cpu([bed.broker.pid])[0] - used) * 1e6 / sum(load.tasks for load in done)


def rate(loads: Sequence[Load]) -> float:
    return sum(load.tasks / load.seconds for load in loads)


SCENARIOS: dict[str, Scenario] = {
    "S1": s1, "S1c": s1c, "S2": s2, "S3": s3, "S4": s4_s8, "S5": s5, "S6": s6, "S7": s7, "S9": s9,
    "tls": tls, "strangers": strangers, "browsers": browsers, "apply": apply_cost, "features": features_cost, "idle": idle,
}  # fmt: skip
