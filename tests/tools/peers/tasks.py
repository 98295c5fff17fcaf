"""Tasks of one byte. Redis syncs its log before each answer, as tq does; RabbitMQ has a quorum queue, or confirms what
Celery sends. So accepted means on a disk everywhere."""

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
LONE_CALLS = 200
READY_SECONDS_MAX = 30.0
BIN = Path(sys.executable).parent


@attrs.frozen
class Peer:
    """packages: whose versions are told."""

    name: str
    module: str
    worker: list[str]
    broker: Callable[[Sandbox], str]
    packages: tuple[str, ...] = ()


def peers() -> list[Peer]:
    tq_worker = [*TQ_COMMAND, "worker", "tests.tools.peers.on_tq"]
    celery = [str(BIN / "celery"), "-A", "tests.tools.peers.on_celery", "worker", "-l", "ERROR", "-c", "2"]
    return [
        Peer("tq", "on_tq", tq_worker, lambda ground: tq(ground, 1)),
        Peer("tq, three nodes", "on_tq", tq_worker, lambda ground: tq(ground, 3)),
        Peer(
            "RabbitMQ, three nodes", "on_rabbitmq", [sys.executable, "-m", "tests.tools.peers.on_rabbitmq"],
            lambda ground: rabbitmq.start(ground, 3), ("pika",),
        ),
        Peer("Celery on tq", "on_celery", celery, lambda ground: f"tq://{tq(ground, 1)}", ("celery",)),
        Peer("Celery on Redis", "on_celery", celery, redis, ("celery",)),
        Peer("Celery on RabbitMQ", "on_celery", celery, lambda ground: rabbitmq.start(ground, 1), ("celery",)),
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
    """submits: one call after the other, a second. runs: tasks a second through a worker.
    lone_ms: from a submit until it runs."""

    submits: float
    runs: float
    lone_ms: float


def measured(peer: Peer) -> Figures:
    with Sandbox("tq-peers-") as ground:
        address = peer.broker(ground)
        runs = Runs(ground.folder)
        environ = {
            "PEERS_PIPE": str(runs.path),
            "PEERS_BROKER": address,
            "TQ_BROKERS": address,
            "PYTHONPATH": str(ROOT),
        }

        def worker(name: str) -> Process:
            argv = peer.worker + (["--url", address] if peer.module == "on_rq" else [])
            process = ground.process(name, argv, [ROOT], {**environ, "RQ_REDIS_URL": address})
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
        with submitter(0) as one:
            runs.wait(1, first)  # it is awake
            lone_ms = statistics.median([lone_call(one, runs, first) for _ in range(LONE_CALLS)])
            one.communicate()
        first.stop()
        with submitter(SECONDS) as many:
            count = int(many.communicate()[0])
        second = worker("second")
        runs.wait(1, second)
        begun = time.perf_counter()
        runs.wait(count, second)  # and the one that connected
        return Figures(count / SECONDS, count / (time.perf_counter() - begun), lone_ms)


def lone_call(submitter: subprocess.Popen[str], runs: Runs, worker: Process) -> float:
    assert submitter.stdin is not None
    begun = time.perf_counter()
    submitter.stdin.write("\n")
    submitter.stdin.flush()
    runs.wait(1, worker)
    return (time.perf_counter() - begun) * 1000


def redis(ground: Sandbox) -> str:
    (port,) = find_free_ports(1)
    options = f"--port {port} --bind 127.0.0.1 --dir {ground.folder} --appendonly yes --appendfsync always"
    server = ground.process("redis", ["redis-server", *options.split()])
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
    """Of the peers whose name has this text."""
    yield "| System | Single submissions (tasks/s) | Worker throughput (tasks/s) | Start latency (ms) |"
    yield "|---|---|---|---|"
    wanted = [peer for peer in peers() if only in peer.name]
    for peer in wanted:
        found = measured(peer)
        yield f"| {peer.name} | {found.submits:,.0f} | {found.runs:,.0f} | {found.lone_ms:.1f} |"
    names = sorted({name for peer in wanted for name in peer.packages})
    servers = (
        f"Redis {output('redis-server', '--version').split()[2].removeprefix('v=')} · RabbitMQ {rabbitmq.version()}"
    )
    yield ""
    yield " · ".join([*(f"{name} {version(name)}" for name in names), servers])
