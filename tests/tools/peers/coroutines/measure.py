"""Compares task queues for asyncio, with ``async def`` tasks that receive a Pydantic model and do no work.

In every system, an accepted task is on disk. Each measurement starts its own servers, so that their stores are empty.
"""

import os
import random
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from importlib.metadata import distributions
from pathlib import Path

import attrs

from tests.support import postgresql
from tests.tools.peers import rounds, tasks
from tests.tools.peers.common import ROOT, Runs, tq
from tests.tools.peers.coroutines import TRANSACTION
from tests.tools.peers.tuning import format_tunings, tune
from tests.tools.performance.common import describe_run_briefly
from tq.contrib.outbox import create_tables
from tq.devserver.processes import TQ_COMMAND, Process, Sandbox

SECONDS = 2.0
SLOT_COUNTS = (8, 32, 128)
LATENCY_SAMPLES = 60
MEAN_PAUSE_SECONDS = 0.05
PACKAGE = "tests.tools.peers.coroutines"
LIBRARIES = Path(sys.prefix, "asyncio")
"""Where ``make bench-peers`` installs this directory's requirements.txt."""
PEER_PATH = f"{ROOT}{os.pathsep}{LIBRARIES}"
POSTGRESQL = "-c fsync=on -c synchronous_commit=on"
COLUMNS = {
    "Submissions from 32 coroutines (tasks/s)": ",.0f",
    "Worker throughput (tasks/s)": ",.0f",
    "Start latency (ms)": ".1f",
}
TRANSACTION_COLUMNS = {"Start latency from a transaction (ms)": ".1f"}


@attrs.frozen
class Setup:
    """A system whose servers are running: its worker's command, and the environment of the worker and the submitter."""

    worker: list[str]
    environ: dict[str, str]


@attrs.frozen
class Peer:
    """A system to measure. ``servers`` receives the number of tasks that the worker runs concurrently."""

    name: str
    module: str
    servers: Callable[[Sandbox, int], AbstractContextManager[Setup]]
    has_transactions: bool = False


def peers() -> list[Peer]:
    return [
        Peer("tq, one node", "on_tq", on_tq, has_transactions=True),
        Peer("SAQ on Redis", "on_saq", partial(on_redis, ["saq", "--quiet", f"{PACKAGE}.on_saq.settings"])),
        Peer("arq on Redis", "on_arq", partial(on_redis, [f"{PACKAGE}.on_arq"])),
        Peer("Procrastinate", "on_procrastinate", on_procrastinate, has_transactions=True),
    ]


@contextmanager
def on_tq(sandbox: Sandbox, slots: int) -> Iterator[Setup]:
    with postgresql.postgresql(POSTGRESQL) as server:
        create_tables(server.url)
        worker = [*TQ_COMMAND, "worker", f"{PACKAGE}.on_tq", "--concurrency", str(slots), "--outbox", server.url]
        yield Setup(worker, {"TQ_BROKERS": tq(sandbox, 1), "PEERS_DATABASE": server.url, "PYTHONPATH": str(ROOT)})


@contextmanager
def on_redis(worker_module: list[str], sandbox: Sandbox, slots: int) -> Iterator[Setup]:
    environ = {"PEERS_BROKER": tasks.redis(sandbox), "PEERS_SIZE": str(slots), "PYTHONPATH": PEER_PATH}
    yield Setup([sys.executable, "-m", *worker_module], environ)


@contextmanager
def on_procrastinate(_sandbox: Sandbox, slots: int) -> Iterator[Setup]:
    with postgresql.postgresql(POSTGRESQL) as server:
        environ = {"PEERS_DATABASE": server.url, "PYTHONPATH": PEER_PATH}
        command = [sys.executable, "-m", "procrastinate", f"--app={PACKAGE}.on_procrastinate.app", "--log-level=error"]
        subprocess.run([*command, "schema", "--apply"], check=True, capture_output=True, env=os.environ | environ)
        yield Setup([*command, "worker", "--concurrency", str(slots)], environ)


def table(only: str, round_count: int) -> Iterator[str]:
    """Yield the result tables for tq and for the systems whose name contains ``only``."""
    ours, *others = peers()
    others = [peer for peer in others if only in peer.name]
    tunings = {
        peer.name: tune(peer.name, SLOT_COUNTS, partial(measure_throughput, peer), "slots") for peer in (ours, *others)
    }
    measurements = {peer.name: partial(measure, peer, tunings[peer.name].fastest) for peer in (ours, *others)}
    figures = rounds.alternate(measurements, round_count)
    split = len(COLUMNS)
    results = {name: [row[:split] for row in rows] for name, rows in figures.items()}
    yield from rounds.format_medians(results, COLUMNS)
    yield ""
    pairs = [(ours.name, peer.name) for peer in others]
    yield from rounds.format_ratios(results, pairs, ("Submissions", "Throughput", "Start latency (lower is better)"))
    yield ""
    transactional = [peer.name for peer in (ours, *others) if peer.has_transactions]
    results = {name: [row[split:] for row in figures[name]] for name in transactional}
    yield from rounds.format_medians(results, TRANSACTION_COLUMNS)
    yield from format_tunings(tunings)
    installed = {package.name.lower(): package.version for package in distributions(path=[str(LIBRARIES)])}
    versions = [f"{name} {installed[name]}" for name in ("saq", "arq", "procrastinate")]
    servers = [f"Redis {tasks.redis_version()}", f"PostgreSQL {postgresql.version()}"]
    yield from describe_run_briefly(round_count, *versions, *servers)


def measure_throughput(peer: Peer, slots: int) -> float:
    _submission_rate, throughput = measure(peer, slots, with_latencies=False)
    return throughput


def measure(peer: Peer, slots: int, with_latencies: bool = True) -> rounds.Figures:
    """Start a system and run one round. Return ``COLUMNS``, then ``TRANSACTION_COLUMNS`` if the system has them."""
    with Sandbox("tq-peers-") as sandbox, peer.servers(sandbox, slots) as setup:
        runs = Runs(sandbox.folder)
        environ = {**os.environ, **setup.environ, "PEERS_PIPE": str(runs.path)}
        worker = sandbox.process("worker", setup.worker, environ=environ)
        argv = [sys.executable, "-m", f"{PACKAGE}.submitting", f"{PACKAGE}.{peer.module}", str(SECONDS)]
        with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environ) as submitter:
            assert submitter.stdout is not None
            count, submission_rate = submitter.stdout.readline().split()
            figures = [float(submission_rate), drain(int(count), runs, worker)]
            if with_latencies:
                requests = ("", TRANSACTION) if peer.has_transactions else ("",)
                figures += [measure_start_latency(request, submitter, runs, worker) for request in requests]
        worker.kill_group()
    return figures


def drain(count: int, runs: Runs, worker: Process) -> float:
    """Start the worker on a backlog of ``count`` tasks and one warm-up task, and return the tasks per second."""
    worker.start()
    runs.wait(1, worker)
    started_s = time.perf_counter()
    runs.wait(count, worker)
    return count / (time.perf_counter() - started_s)


def measure_start_latency(request: str, submitter: subprocess.Popen[str], runs: Runs, worker: Process) -> float:
    """Return the median milliseconds from a request to the submitter until its task runs, with random arrivals."""
    runs.discard_until_quiet()  # The worker may still be storing the outcomes of earlier tasks.
    arrivals = random.Random(0)  # Every system gets the same pauses.
    pauses_s = [arrivals.expovariate(1 / MEAN_PAUSE_SECONDS) for _ in range(LATENCY_SAMPLES)]
    return statistics.median(tasks.measure_start_latency(submitter, runs, worker, pause, request) for pause in pauses_s)
