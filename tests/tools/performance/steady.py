"""Repeats the scenario ``steady`` in alternating rounds. The clusters keep running, because filling them takes long."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack

from tests.tools.peers import rounds
from tests.tools.performance.common import CLUSTERS, SECONDS, format_spread
from tq.bench.scenarios import SLOTS, STEADY_RETENTION, WORKERS
from tq.bench.steady_state import Load
from tq.bench.testbed import BenchCluster


def start(stack: ExitStack, nodes: int) -> Callable[[], rounds.Figures]:
    """Start a cluster with its workers, and return a function that measures one round."""
    cluster = stack.enter_context(BenchCluster(nodes, settings=STEADY_RETENTION.settings))
    cluster.start_workers(WORKERS, SLOTS)
    load = Load(cluster, STEADY_RETENTION)

    def measure_round() -> rounds.Figures:
        progress = load.measure_steady_state(SECONDS)
        return progress.per_second, progress.broker_us

    return measure_round


def measure(round_count: int) -> rounds.Results:
    with ExitStack() as stack:
        return rounds.alternate({name: start(stack, nodes) for name, nodes in CLUSTERS.items()}, round_count)


def format_table(results: rounds.Results) -> Iterator[str]:
    yield from rounds.format_heading(["Cluster", "Submitted, run and purged (tasks/s)", "Leader CPU per task (µs)"])
    for name, figures in results.items():
        yield rounds.format_row([name, *map(format_spread, zip(*figures, strict=True))])
