"""Functions that remember, on tq and on others: some of five steps, 50 at a time, then long ones alone.

Each step is the same byte, and on a disk before the next one begins, everywhere.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from importlib.metadata import version
from pathlib import Path
from typing import IO

import attrs
import psutil

from tests.support import postgresql
from tests.tools.peers.common import ROOT, Runs, tq
from tests.tools.peers.steps import FUNCTIONS, restate
from tq.bench.processes import TQ_COMMAND, Process, Sandbox

STEPS = 5
SECONDS = 5.0
WARM_SECONDS = 1.5
LONG_STEPS = 500
ROUNDS = 3
WRITE_SECONDS = 1.0
POSTGRESQL = "-c max_connections=300 -c shared_buffers=1GB -c max_wal_size=8GB"


@attrs.frozen
class Server:
    """pids: of what is no process of the ground."""

    address: str
    pids: tuple[int, ...] = ()


@attrs.frozen
class Peer:
    """server: what runs before a function is started, given the environment of workers. queued: so many functions wait
    for one of the slots, where workers have slots; elsewhere each runs at once."""

    name: str
    module: str
    server: Callable[[Sandbox, dict[str, str]], AbstractContextManager[Server]]
    queued: int = 0


@attrs.frozen
class Figures:
    """steps: a second, with 50 functions at a time. processor_ms: of a step, with its part of all else.
    in_turn_ms: a step of one function alone. write_ms: one task a call, on tq; else 0."""

    steps: float
    processor_ms: float
    in_turn_ms: float
    write_ms: float


def peers() -> list[Peer]:
    return [
        Peer("tq", "on_tq", lambda ground, environ: on_tq(ground, environ, 1), queued=FUNCTIONS),
        Peer("tq, three nodes", "on_tq", lambda ground, environ: on_tq(ground, environ, 3), queued=FUNCTIONS),
        Peer("Absurd", "on_absurd", on_absurd, queued=FUNCTIONS),
        Peer("DBOS", "on_dbos", on_dbos),
        Peer("Restate", "on_restate", on_restate),
    ]


@contextmanager
def on_tq(ground: Sandbox, environ: dict[str, str], nodes: int) -> Iterator[Server]:
    address = tq(ground, nodes)
    argv = [
        *TQ_COMMAND,
        "worker",
        "tests.tools.peers.steps.on_tq",
        "--concurrency",
        str(FUNCTIONS),
        "--brokers",
        address,
    ]
    ground.process("worker", argv, environ=environ).start()
    yield Server(address)


@contextmanager
def on_absurd(ground: Sandbox, environ: dict[str, str]) -> Iterator[Server]:
    with postgresql.postgresql(POSTGRESQL) as server:
        for command in (["init"], ["create-queue", "default"]):
            argv = [str(Path(sys.executable).with_name("absurdctl")), *command, "--database", server.url]
            subprocess.run(argv, check=True, stdout=subprocess.DEVNULL)
        argv = [sys.executable, "-m", "tests.tools.peers.steps.on_absurd"]
        ground.process("worker", argv, environ={**environ, "PEERS_BROKER": server.url}).start()
        yield Server(server.url, (server.pid,))


@contextmanager
def on_dbos(_ground: Sandbox, _environ: dict[str, str]) -> Iterator[Server]:
    with postgresql.postgresql(POSTGRESQL) as server:
        yield Server(server.url, (server.pid,))


@contextmanager
def on_restate(ground: Sandbox, environ: dict[str, str]) -> Iterator[Server]:
    yield Server(restate.start(ground, environ))


class Functions:
    """Starts functions through the pipe that ``starting`` reads."""

    def __init__(self, pipe: IO[str], runs: Runs, starter: Process) -> None:
        self._pipe, self._runs, self._starter = pipe, runs, starter

    def start(self, count: int, steps: int) -> None:
        self._pipe.write(f"{steps}\n" * count)
        self._pipe.flush()

    def many(self, queued: int, pids: Sequence[int]) -> tuple[float, float]:
        """Steps a second, and the processor time of one, in milliseconds. When a function has come to its last step,
        the next one is started."""
        started = ran = 0
        looks = []
        for seconds in (WARM_SECONDS, SECONDS):
            end = time.perf_counter() + seconds
            while time.perf_counter() < end:
                due = FUNCTIONS + queued + ran // STEPS - started
                self.start(due, STEPS)
                started += due
                ran += self._runs.some(FUNCTIONS * STEPS, self._starter)
            looks.append((ran, time.perf_counter(), processor_seconds(pids)))
        self._runs.wait(started * STEPS - ran, self._starter)
        count, taken, spent = (last - first for first, last in zip(*looks, strict=True))
        return count / taken, spent / count * 1000

    def in_turn(self) -> float:
        """Milliseconds from one step to the next."""
        self.start(1, LONG_STEPS)
        self._runs.wait(1, self._starter)
        begun = time.perf_counter()
        self._runs.wait(LONG_STEPS - 1, self._starter)
        return (time.perf_counter() - begun) / (LONG_STEPS - 1) * 1000


def table(only: str) -> Iterator[str]:
    """Of the peers whose name has this text."""
    yield (
        "| System | Throughput with 50 concurrent functions (steps/s) | CPU time per step (ms) | Latency per step "
        "(ms) |"
    )
    yield "|---|---|---|---|"
    writes = []
    for peer in (peer for peer in peers() if only in peer.name):
        found = measured(peer)
        yield f"| {peer.name} | {found.steps:,.0f} | {found.processor_ms:.2f} | {found.in_turn_ms:.2f} |"
        if found.write_ms:
            writes.append(f"{found.write_ms:.2f} ms ({peer.name})")
    yield ""
    if writes:
        yield f"A single submission took {', '.join(writes)}."
        yield ""
    packages = " · ".join(f"{name} {version(name)}" for name in ("absurd-sdk", "dbos", "restate-sdk"))
    yield f"{packages} · PostgreSQL {postgresql.version()} · Restate {restate.version()}"


def measured(peer: Peer) -> Figures:
    with Sandbox("tq-peers-") as ground:
        runs = Runs(ground.folder)
        calls = ground.folder / "calls"
        os.mkfifo(calls)
        environ = {"PEERS_PIPE": str(runs.path), "PYTHONPATH": str(ROOT)}
        with peer.server(ground, environ) as server, open(os.open(calls, os.O_RDWR), "w") as pipe:
            environ |= {"PEERS_BROKER": server.address, "TQ_BROKERS": server.address}
            argv = [
                sys.executable,
                "-m",
                "tests.tools.peers.steps.starting",
                f"tests.tools.peers.steps.{peer.module}",
                str(calls),
            ]
            starter = ground.process("starter", argv, environ=environ)
            starter.start()
            functions = Functions(pipe, runs, starter)
            pids = [*(process.pid for process in ground.processes), *server.pids]
            steps, processor_ms = functions.many(peer.queued, pids)
            rounds = [(functions.in_turn(), write_ms(environ) if peer.module == "on_tq" else 0) for _ in range(ROUNDS)]
            return Figures(steps, processor_ms, *map(statistics.median, zip(*rounds, strict=True)))


def write_ms(environ: dict[str, str]) -> float:
    """Of one task a call, which is one write."""
    argv = [sys.executable, "-m", "tests.tools.peers.submitting", "tests.tools.peers.on_tq", str(WRITE_SECONDS)]
    done = subprocess.run(argv, env={**os.environ, **environ}, stdout=subprocess.PIPE, text=True, check=True)
    return WRITE_SECONDS / int(done.stdout.split()[-1]) * 1000


def processor_seconds(pids: Sequence[int]) -> float:
    """What these processes and their children have used."""
    total = 0.0
    for pid in pids:
        process = psutil.Process(pid)
        for each in (process, *process.children(recursive=True)):
            with suppress(psutil.NoSuchProcess):
                total += sum(each.cpu_times()[:4])
    return total
