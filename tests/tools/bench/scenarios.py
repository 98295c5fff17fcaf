"""The scenarios that measure tq's internals and defences. They share the testbed of ``tq bench``."""

import statistics
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import attrs

from tests.tools.bench import apply_cost, flow_control, many_tenants
from tests.tools.bench.null_listener import NullListener
from tests.tools.bench.preauth_load import KINDS
from tq import TaskSpec
from tq.bench.measurements import Measurement
from tq.bench.scenarios import (
    FULL,
    NO_CERTIFICATES,
    SETTLE_SECONDS,
    SLOTS,
    WORKERS,
    Scale,
    Scenario,
    run_end_to_end,
    run_submissions,
)
from tq.bench.tasks import NOOP, UNHANDLED
from tq.bench.testbed import OVERTIME_SECONDS, BenchCluster
from tq.bench.tls_testbed import TlsBenchCluster, can_make_certificates
from tq.devserver.ports import find_free_ports
from tq.devserver.processes import TQ_COMMAND, ProcessFailed
from tq.system import RealClock

APPLY_TASKS = 20_000
PROVIDER_SECONDS = 180  # The mock provider's limits apply per minute.
FLOOD_PER_SECOND = 1_000
FLOOD_EXIT_SECONDS_MAX = 60.0
FLOOD_STARTUP_SECONDS = 2.0  # Time for the flood generator to start.
ALTERNATIONS = 3
BROWSERS = 10
BROWSED_QUEUES = 1_000
BROWSERS_SECONDS_MAX = 10.0


def measure_apply(scale: Scale) -> Iterator[Measurement]:
    """Measure the time per task that the state machine and the store take, without the broker, journal or network."""
    with apply_cost.open_stores() as stores:
        figures = apply_cost.measure_best(
            apply_cost.ApplyBenchmark(stores["lmdb"], RealClock().monotonic_s), _scale_down(APPLY_TASKS, scale)
        )
    note = " · ".join(f"{kind} {figure:.1f}" for kind, figure in figures.items())
    # Opening the worker's session is not a cost per task.
    total = sum(figure for kind, figure in figures.items() if kind != "session")
    yield Measurement(
        "apply", "State machine time per task (submit, claim and report)", total, "µs", None, "lower", note
    )


def measure_limits(scale: Scale) -> Iterator[Measurement]:
    """Measure how named limits use a provider's capacity and keep priorities, and how full batches are."""
    yield from flow_control.measure_provider(scale.nodes, _scale_down(PROVIDER_SECONDS, scale))
    yield from flow_control.measure_priorities(scale.nodes, scale.drain_tasks)
    yield from flow_control.measure_batches(scale.nodes, scale.drain_tasks)


def measure_tenants(scale: Scale) -> Iterator[Measurement]:
    """Measure the cost of a million tasks from 100,000 tenants that named limits block."""

    def run_load(cluster: BenchCluster) -> tuple[float, float]:
        run = run_end_to_end(cluster, attrs.evolve(scale, work_seconds=scale.seconds), NOOP)
        return run.per_second, run.broker_us

    return many_tenants.measure(scale.nodes, scale.backlog_tasks, scale.seconds, run_load)


def measure_connection_flood(scale: Scale) -> Iterator[Measurement]:
    """Measure an authenticated client's throughput while its broker is flooded with unauthenticated connections.

    Generating the flood takes CPU time on the same machine, which would distort a comparison with an idle machine. The
    baseline therefore sends the same flood to a listener that only accepts and closes connections. Runs against the
    broker and that listener alternate, and their results are averaged.
    """
    prefix = "Batches of 100 during a connection flood"
    if not can_make_certificates():
        yield Measurement("flood", prefix, None, "/s", None, "higher", NO_CERTIFICATES)
        return
    count = int(FLOOD_PER_SECOND * scale.seconds)
    with (
        tempfile.TemporaryDirectory(prefix="tq-bench-") as folder,
        TlsBenchCluster(1, Path(folder)) as cluster,
        NullListener() as null_listener,
    ):
        for kind in KINDS:
            flooded_runs, baseline_runs = [], []
            for _ in range(ALTERNATIONS):
                flooded_runs.append(_submit_during_flood(cluster, scale.seconds, kind, count, cluster.broker.address))
                baseline_runs.append(_submit_during_flood(cluster, scale.seconds, kind, count, null_listener.address))
            per_second, broker_us = map(statistics.mean, zip(*flooded_runs, strict=True))
            baseline, baseline_us = map(statistics.mean, zip(*baseline_runs, strict=True))
            flood_us_per_second = per_second * (broker_us - baseline_us)
            flood_cpu_percent = 100 * flood_us_per_second / 1e6
            yield Measurement(
                "flood",
                f"{prefix} ({count:,} connections, {kind})",
                per_second,
                "/s",
                None,
                "higher",
                f"broker {broker_us:.1f} µs per task, baseline {baseline_us:.1f}; "
                f"the flood uses {flood_cpu_percent:.0f} % of a core",
                without=baseline,
            )


def measure_web_ui_load(scale: Scale) -> Iterator[Measurement]:
    """Measure the end-to-end throughput that is lost to ten web UI users when there are a thousand queues.

    Runs without and with the users alternate, so that changes in background load affect both equally.
    """
    seconds = min(scale.work_seconds, BROWSERS_SECONDS_MAX)
    short_scale = attrs.evolve(scale, work_seconds=seconds)
    with BenchCluster(scale.nodes) as cluster:
        for start in range(0, scale.backlog_tasks, BROWSED_QUEUES):
            cluster.client.submit_many(
                [
                    TaskSpec(UNHANDLED, b"x" * 100, f"queue-{n:04}")
                    for n in range(min(BROWSED_QUEUES, scale.backlog_tasks - start))
                ]
            )
        cluster.start_workers(WORKERS, SLOTS)
        address = f"127.0.0.1:{find_free_ports(1)[0]}"
        web_server = cluster.sandbox.process(
            "web-ui", [*TQ_COMMAND, "web", "--brokers", cluster.addresses, "--listen", address]
        )
        web_server.start()
        # Remember the Raft term, to count the elections that happen during the load.
        term, page_summary = cluster.client.stats()["raft"]["term"], ""
        baseline_rates: list[float] = []
        rates_with_users: list[float] = []
        for round_number in range(2 * ALTERNATIONS):
            argv = [sys.executable, "-m", "tests.tools.bench.web_ui_load", "--address", address]
            argv += ["--count", str(BROWSERS), "--seconds", str(seconds + SETTLE_SECONDS)]
            browsers = cluster.sandbox.process(f"web-users-{round_number}", argv)
            has_users = round_number % 2 == 1
            if has_users:
                browsers.start()
            rate = run_end_to_end(cluster, short_scale, NOOP).per_second
            (rates_with_users if has_users else baseline_rates).append(rate)
            if has_users:
                if browsers.wait(seconds + OVERTIME_SECONDS):
                    raise ProcessFailed(f"the web UI load generator failed\n{browsers.tail()}\n{web_server.tail()}")
                page_summary = browsers.last_line()
        elections = cluster.client.stats()["raft"]["term"] - term
    baseline, with_browsers = statistics.mean(baseline_rates), statistics.mean(rates_with_users)
    yield Measurement(
        "browsers",
        f"S5 throughput lost to {BROWSERS} web UI users",
        100 * (1 - with_browsers / baseline),
        "%",
        None,
        "lower",
        f"{with_browsers:,.0f} tasks/s, baseline {baseline:,.0f}; {elections} elections; {page_summary}",
    )


def _submit_during_flood(
    cluster: BenchCluster, seconds: float, kind: str, count: int, address: str
) -> tuple[float, float]:
    """Submit batches while ``count`` unauthenticated connections of one ``kind`` are opened to ``address``.

    Return the tasks per second and the broker's CPU microseconds per task.
    """
    loads = cluster.prepare_load("many", seconds, batch=100, type=UNHANDLED)
    argv = [sys.executable, "-m", "tests.tools.bench.preauth_load", kind, "--address", address]
    argv += ["--count", str(count), "--seconds", str(seconds + FLOOD_STARTUP_SECONDS)]
    flood = cluster.sandbox.process("flood", argv)
    flood.start()
    result = run_submissions(cluster, "many", seconds, loads=loads)
    if flood.wait(seconds + FLOOD_EXIT_SECONDS_MAX):
        raise ProcessFailed(f"the connection flood generator failed\n{flood.tail()}")
    return result


def _scale_down(amount: int, scale: Scale) -> int:
    """Reduce an amount as ``--quick`` reduces the number of samples."""
    return amount * scale.samples // FULL.samples


SCENARIOS: dict[str, Scenario] = {
    "apply": measure_apply,
    "flood": measure_connection_flood,
    "browsers": measure_web_ui_load,
    "limits": measure_limits,
    "tenants": measure_tenants,
}
