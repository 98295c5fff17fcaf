"""Compares three tq nodes with a quorum queue on three RabbitMQ nodes, on loopback and in imitated zones."""

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from importlib.metadata import version

from tests.tools.peers import many_submitters, rabbitmq, rounds, tasks
from tests.tools.peers.common import tq
from tests.tools.peers.tasks import Peer, Testbed
from tests.tools.peers.zones import Zones, verify_delays
from tests.tools.performance.common import describe_run_briefly
from tq.bench.submitters import CONNECTIONS
from tq.devserver.processes import Sandbox

NODES = 3
TQ, RABBITMQ = "tq, three nodes", "RabbitMQ, three nodes"
MANY_SUBMITTERS = f"{CONNECTIONS} submitters"
COLUMNS = {"Single submissions (tasks/s)": ",.0f", **tasks.LATENCY_COLUMNS}
DELAY_COLUMNS = {
    "Added round trip (ms)": ".2f",
    "Sync (ms)": ".2f",
    "Syncs per submission, all nodes": ".1f",
    "Fastest submission (ms)": ".2f",
}


def loopback_table(only: str, round_count: int) -> Iterator[str]:
    """Yield the result tables for nodes without added delays."""
    results = _alternate(_start_on_loopback, only, round_count)
    yield from rounds.format_medians(results, {**COLUMNS, f"{MANY_SUBMITTERS} (tasks/s)": ",.0f"})
    yield from _format_ratios(results, ("Submissions", *tasks.LATENCY_HEADINGS, MANY_SUBMITTERS))
    yield from _format_versions(round_count)


def zones_table(only: str, round_count: int) -> Iterator[str]:
    """Yield the result tables for nodes with a delayed network and slow syncs, followed by the measured delays."""
    figures = _alternate(_start_in_zones, only, round_count)
    split = len(COLUMNS)
    results = {name: [row[:split] for row in rows] for name, rows in figures.items()}
    delays = {name: [row[split:] for row in rows] for name, rows in figures.items()}
    yield from rounds.format_medians(results, COLUMNS)
    yield from _format_ratios(results, ("Submissions", *tasks.LATENCY_HEADINGS))
    yield ""
    yield from rounds.format_medians(delays, DELAY_COLUMNS, "Measured delays")
    yield from _format_versions(round_count)


def _peer(name: str, zones: Zones | None) -> Peer:
    if name == TQ:
        return Peer(name, "on_tq", tasks.TQ_WORKER, partial(tq, count=NODES, zones=zones))
    worker = [sys.executable, "-m", "tests.tools.peers.on_rabbitmq"]
    return Peer(name, "on_rabbitmq", worker, partial(rabbitmq.start, count=NODES, zones=zones))


def _start_on_loopback(name: str, sandbox: Sandbox) -> Callable[[], rounds.Figures]:
    """Start a system, and return a function that measures one round: ``COLUMNS``, then ``MANY_SUBMITTERS``."""
    testbed = Testbed(_peer(name, None), sandbox)
    connect = many_submitters.connect_to_tq if name == TQ else many_submitters.connect_to_rabbitmq

    def measure() -> rounds.Figures:
        single_rate, _throughput, *latencies_ms = testbed.measure()  # This also declares RabbitMQ's queue.
        return single_rate, *latencies_ms, testbed.submit_concurrently(connect)

    return measure


def _start_in_zones(name: str, sandbox: Sandbox) -> Callable[[], rounds.Figures]:
    """Start a system, and return a function that measures one round: ``COLUMNS``, then ``DELAY_COLUMNS``."""
    zones = Zones(sandbox)
    testbed = Testbed(_peer(name, zones), sandbox)

    def measure() -> rounds.Figures:
        latencies_ms = testbed.measure_start_latencies()
        before = zones.read_counters()
        count, fastest_ms = testbed.submit_singly()
        delays = verify_delays(name, before, zones.read_counters(), count, fastest_ms)
        testbed.drain(count)  # At this submission rate, the backlog is too short to measure a worker's throughput.
        return count / tasks.SECONDS, *latencies_ms, *delays

    return measure


def _alternate(
    start: Callable[[str, Sandbox], Callable[[], rounds.Figures]], only: str, round_count: int
) -> rounds.Results:
    """Start the systems whose name contains ``only``, or both if there is none, and measure them alternately."""
    names = [name for name in (TQ, RABBITMQ) if only in name] or [TQ, RABBITMQ]
    with ExitStack() as stack:
        measurements = {name: start(name, stack.enter_context(Sandbox("tq-peers-"))) for name in names}
        return rounds.alternate(measurements, round_count)


def _format_ratios(results: rounds.Results, headings: tuple[str, ...]) -> Iterator[str]:
    if len(results) > 1:
        yield ""
        yield from rounds.format_ratios(results, [(TQ, RABBITMQ)], headings)


def _format_versions(round_count: int) -> list[str]:
    return describe_run_briefly(round_count, f"pika {version('pika')}", f"RabbitMQ {rabbitmq.version()}")
