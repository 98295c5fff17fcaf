"""Compares durable execution in tq and other systems: 50 concurrent five-step functions, then single long ones.

In every system, each step writes one byte to a pipe, and its result is on disk before the next step starts.
"""

import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import IO

import attrs
import psutil

from tests.support import postgresql
from tests.tools.peers import rounds
from tests.tools.peers.common import ROOT, Runs, tq
from tests.tools.peers.steps import FUNCTIONS, restate
from tests.tools.peers.tuning import format_tunings, tune
from tests.tools.performance.common import describe_run_briefly
from tq.devserver.processes import TQ_COMMAND, Process, Sandbox

STEPS = 5
SIZES = (4, 16, FUNCTIONS)
SECONDS = 5.0
WARM_SECONDS = 1.5
LONG_STEPS = 500
COLUMNS = {
    "Throughput with 50 concurrent functions (steps/s)": ",.0f",
    "CPU time per step (ms)": ".2f",
    "Latency per step (ms)": ".2f",
}
POSTGRESQL = "-c max_connections=300 -c shared_buffers=1GB -c max_wal_size=8GB"


@attrs.frozen
class Server:
    """A running server. ``pids`` are its processes that the sandbox does not own."""

    address: str
    pids: tuple[int, ...] = ()


@attrs.frozen
class Peer:
    """A system to measure.

    Attributes:
        server: Starts the server and the workers, given the workers' environment and one of ``sizes``.
        unit: What ``sizes`` count.
        queued: The number of extra functions to keep queued, for systems whose workers have slots.
    """

    name: str
    module: str
    server: Callable[[Sandbox, dict[str, str], int], AbstractContextManager[Server]]
    unit: str
    sizes: tuple[int, ...] = SIZES
    queued: int = 0


def peers() -> list[Peer]:
    return [
        Peer("tq, one node", "on_tq", partial(on_tq, nodes=1), "slots", queued=FUNCTIONS),
        Peer("tq, three nodes", "on_tq", partial(on_tq, nodes=3), "slots", queued=FUNCTIONS),
        Peer("Absurd", "on_absurd", on_absurd, "threads", queued=FUNCTIONS),
        Peer("DBOS", "on_dbos", on_dbos, "connections"),
        Peer("Restate", "on_restate", on_restate, "processes", sizes=(1, 2, 4)),
    ]


@contextmanager
def on_tq(sandbox: Sandbox, environ: dict[str, str], slots: int, nodes: int) -> Iterator[Server]:
    address = tq(sandbox, nodes)
    argv = [*TQ_COMMAND, "worker", "tests.tools.peers.steps.on_tq", "--concurrency", str(slots), "--brokers", address]
    sandbox.process("worker", argv, environ=environ).start()
    yield Server(address)


@contextmanager
def on_absurd(sandbox: Sandbox, environ: dict[str, str], _threads: int) -> Iterator[Server]:
    with postgresql.postgresql(POSTGRESQL) as server:
        for command in (["init"], ["create-queue", "default"]):
            argv = [str(Path(sys.executable).with_name("absurdctl")), *command, "--database", server.url]
            subprocess.run(argv, check=True, stdout=subprocess.DEVNULL)
        argv = [sys.executable, "-m", "tests.tools.peers.steps.on_absurd"]
        sandbox.process("worker", argv, environ={**environ, "PEERS_BROKER": server.url}).start()
        yield Server(server.url, (server.pid,))


@contextmanager
def on_dbos(_sandbox: Sandbox, _environ: dict[str, str], _connections: int) -> Iterator[Server]:
    with postgresql.postgresql(POSTGRESQL) as server:
        yield Server(server.url, (server.pid,))


@contextmanager
def on_restate(sandbox: Sandbox, environ: dict[str, str], processes: int) -> Iterator[Server]:
    yield Server(restate.start(sandbox, environ, processes))


class Functions:
    """Starts functions through the pipe that ``starting`` reads."""

    def __init__(self, pipe: IO[str], runs: Runs, starter: Process) -> None:
        self._pipe, self._runs, self._starter = pipe, runs, starter

    def start(self, count: int, steps: int) -> None:
        self._pipe.write(f"{steps}\n" * count)
        self._pipe.flush()

    def measure_throughput(self, queued: int, pids: Sequence[int]) -> tuple[float, float]:
        """Return steps per second and CPU milliseconds per step. Each finished function is replaced."""
        started = ran = 0
        samples = []
        for seconds in (WARM_SECONDS, SECONDS):
            deadline = time.perf_counter() + seconds
            while time.perf_counter() < deadline:
                due = FUNCTIONS + queued + ran // STEPS - started
                self.start(due, STEPS)
                started += due
                ran += self._runs.read_count(FUNCTIONS * STEPS, self._starter)
            samples.append((ran, time.perf_counter(), cpu_seconds(pids)))
        self._runs.wait(started * STEPS - ran, self._starter)
        count, elapsed_s, cpu_s = (last - first for first, last in zip(*samples, strict=True))
        return count / elapsed_s, cpu_s / count * 1000

    def measure_latency(self) -> float:
        """Return the milliseconds between consecutive steps of a single function."""
        self.start(1, LONG_STEPS)
        self._runs.wait(1, self._starter)
        started_s = time.perf_counter()
        self._runs.wait(LONG_STEPS - 1, self._starter)
        return (time.perf_counter() - started_s) / (LONG_STEPS - 1) * 1000


def table(only: str, round_count: int) -> Iterator[str]:
    """Yield the result tables for tq on one node and for the systems whose name contains ``only``."""
    ours, *others = peers()
    others = [peer for peer in others if only in peer.name]
    tunings = {
        peer.name: tune(peer.name, peer.sizes, partial(measure_rate, peer), peer.unit) for peer in (ours, *others)
    }
    measurements = {peer.name: partial(measure, peer, tunings[peer.name].fastest) for peer in (ours, *others)}
    results = rounds.alternate(measurements, round_count)
    yield from rounds.format_medians(results, COLUMNS)
    yield ""
    pairs = [(ours.name, peer.name) for peer in others if peer.module != ours.module]
    headings = ("Throughput", "CPU time (lower is better)", "Latency (lower is better)")
    yield from rounds.format_ratios(results, pairs, headings)
    yield from format_tunings(tunings)
    packages = [f"{name} {version(name)}" for name in ("absurd-sdk", "dbos", "restate-sdk")]
    servers = [f"PostgreSQL {postgresql.version()}", f"Restate {restate.version()}"]
    yield from describe_run_briefly(round_count, *packages, *servers)


def measure_rate(peer: Peer, size: int) -> float:
    return measure(peer, size)[0]


def measure(peer: Peer, size: int) -> tuple[float, float, float]:
    """Start a system, run one round, and return its figures in the order of ``COLUMNS``."""
    with Sandbox("tq-peers-") as sandbox:
        runs = Runs(sandbox.folder)
        calls = sandbox.folder / "calls"
        os.mkfifo(calls)
        environ = {"PEERS_PIPE": str(runs.path), "PEERS_SIZE": str(size), "PYTHONPATH": str(ROOT)}
        with peer.server(sandbox, environ, size) as server, open(os.open(calls, os.O_RDWR), "w") as pipe:
            environ |= {"PEERS_BROKER": server.address, "TQ_BROKERS": server.address}
            argv = [
                sys.executable,
                "-m",
                "tests.tools.peers.steps.starting",
                f"tests.tools.peers.steps.{peer.module}",
                str(calls),
            ]
            starter = sandbox.process("starter", argv, environ=environ)
            starter.start()
            functions = Functions(pipe, runs, starter)
            pids = [*(process.pid for process in sandbox.processes), *server.pids]
            steps, cpu_ms = functions.measure_throughput(peer.queued, pids)
            return steps, cpu_ms, functions.measure_latency()


def cpu_seconds(pids: Sequence[int]) -> float:
    """Return the CPU time that these processes and their children have used."""
    total = 0.0
    for pid in pids:
        process = psutil.Process(pid)
        for member in (process, *process.children(recursive=True)):
            with suppress(psutil.NoSuchProcess):
                total += sum(member.cpu_times()[:4])
    return total
