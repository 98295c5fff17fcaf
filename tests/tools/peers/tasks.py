"""Compares task queues with minimal tasks.

In every system, an accepted task is on disk. Redis syncs its log before each response, as tq does. RabbitMQ uses a
quorum queue, or publisher confirms with Celery.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from importlib.metadata import version
from pathlib import Path

import attrs

from tests.tools.peers import rabbitmq
from tests.tools.peers.common import ROOT, Runs, tq
from tq.bench.processes import TQ_COMMAND, Process, ProcessFailed, Sandbox, find_free_ports, pause_while_alive

SECONDS = 4.0
LATENCY_SAMPLES = 200
READY_SECONDS_MAX = 30.0
BIN = Path(sys.executable).parent


@attrs.frozen
class Peer:
    """A system to measure. The report lists the versions of ``packages``."""

    name: str
    module: str
    worker: list[str]
    broker: Callable[[Sandbox], str]
    packages: tuple[str, ...] = ()


def peers() -> list[Peer]:
    tq_worker = [*TQ_COMMAND, "worker", "tests.tools.peers.on_tq"]
    celery = [str(BIN / "celery"), "-A", "tests.tools.peers.on_celery", "worker", "-l", "ERROR", "-c", "2"]
    return [
        Peer("tq", "on_tq", tq_worker, lambda sandbox: tq(sandbox, 1)),
        Peer("tq, three nodes", "on_tq", tq_worker, lambda sandbox: tq(sandbox, 3)),
        Peer(
            "RabbitMQ, three nodes", "on_rabbitmq", [sys.executable, "-m", "tests.tools.peers.on_rabbitmq"],
            lambda sandbox: rabbitmq.start(sandbox, 3), ("pika",),
        ),
        Peer("Celery on tq", "on_celery", celery, lambda sandbox: f"tq://{tq(sandbox, 1)}", ("celery",)),
        Peer("Celery on Redis", "on_celery", celery, redis, ("celery",)),
        Peer("Celery on RabbitMQ", "on_celery", celery, lambda sandbox: rabbitmq.start(sandbox, 1), ("celery",)),
        Peer(
            "Dramatiq on Redis", "on_dramatiq",
            [str(BIN / "dramatiq"), "tests.tools.peers.on_dramatiq", "--processes", "2", "--threads", "4"], redis, ("dramatiq",),
        ),
        Peer(
            "Huey on Redis", "on_huey", [str(BIN / "huey_consumer"), "tests.tools.peers.on_huey.huey", "-w", "4"], redis, ("huey",),
        ),
        Peer(
            "RQ on Redis", "on_rq",
            [str(BIN / "rq"), "worker-pool", "default", "-n", "2", "--worker-class", "rq.SimpleWorker"], redis, ("rq",),
        ),
    ]  # fmt: skip


@attrs.frozen
class Figures:
    """The results for one system.

    Attributes:
        submits: Sequential submissions per second.
        runs: Tasks per second through one worker.
        start_latency_ms: The time from a submission until the task runs.
    """

    submits: float
    runs: float
    start_latency_ms: float


def measure(peer: Peer) -> Figures:
    with Sandbox("tq-peers-") as sandbox:
        address = peer.broker(sandbox)
        runs = Runs(sandbox.folder)
        environ = {
            "PEERS_PIPE": str(runs.path),
            "PEERS_BROKER": address,
            "TQ_BROKERS": address,
            "PYTHONPATH": str(ROOT),
        }

        def worker(name: str) -> Process:
            argv = peer.worker + (["--url", address] if peer.module == "on_rq" else [])
            process = sandbox.process(name, argv, [ROOT], {**environ, "RQ_REDIS_URL": address})
            process.start()
            return process

        def submitter(seconds: float) -> subprocess.Popen[str]:
            argv = [
                sys.executable,
                "-m",
                "tests.tools.peers.submitting",
                f"tests.tools.peers.{peer.module}",
                str(seconds),
            ]
            process = subprocess.Popen(
                argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env={**os.environ, **environ}, cwd=ROOT
            )
            assert process.stdout is not None
            assert process.stdout.readline() == "ready\n"
            return process

        first = worker("first")
        with submitter(0) as single_submitter:
            runs.wait(1, first)  # The worker is now ready.
            start_latency_ms = statistics.median(
                [measure_start_latency(single_submitter, runs, first) for _ in range(LATENCY_SAMPLES)]
            )
            single_submitter.communicate()
        first.stop()
        with submitter(SECONDS) as bulk_submitter:
            count = int(bulk_submitter.communicate()[0])
        second = worker("second")
        runs.wait(1, second)
        started_s = time.perf_counter()
        runs.wait(count, second)  # The submitter's warm-up task was the one counted above.
        return Figures(count / SECONDS, count / (time.perf_counter() - started_s), start_latency_ms)


def measure_start_latency(submitter: subprocess.Popen[str], runs: Runs, worker: Process) -> float:
    assert submitter.stdin is not None
    started_s = time.perf_counter()
    submitter.stdin.write("\n")
    submitter.stdin.flush()
    runs.wait(1, worker)
    return (time.perf_counter() - started_s) * 1000


def redis(sandbox: Sandbox) -> str:
    (port,) = find_free_ports(1)
    options = f"--port {port} --bind 127.0.0.1 --dir {sandbox.folder} --appendonly yes --appendfsync always"
    server = sandbox.process("redis", ["redis-server", *options.split()])
    server.start()
    end = time.monotonic() + READY_SECONDS_MAX
    while "Ready to accept" not in server.tail():
        if time.monotonic() > end or not server.alive:
            raise ProcessFailed(f"redis-server did not start\n{server.tail()}")
        pause_while_alive(server)
    return f"redis://127.0.0.1:{port}/0"


def output(*argv: str) -> str:
    return subprocess.run(argv, capture_output=True, text=True, check=True).stdout


def table(only: str) -> Iterator[str]:
    """Yield the result table for the systems whose name contains ``only``."""
    yield "| System | Single submissions (tasks/s) | Worker throughput (tasks/s) | Start latency (ms) |"
    yield "|---|---|---|---|"
    selected = [peer for peer in peers() if only in peer.name]
    for peer in selected:
        figures = measure(peer)
        yield f"| {peer.name} | {figures.submits:,.0f} | {figures.runs:,.0f} | {figures.start_latency_ms:.1f} |"
    names = sorted({name for peer in selected for name in peer.packages})
    servers = (
        f"Redis {output('redis-server', '--version').split()[2].removeprefix('v=')} · RabbitMQ {rabbitmq.version()}"
    )
    yield ""
    yield " · ".join([*(f"{name} {version(name)}" for name in names), servers])
