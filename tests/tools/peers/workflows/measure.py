"""Starts each system's broker and worker, and measures its workflows from a new process in every round."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from importlib.metadata import version

from tests.tools.peers import rounds
from tests.tools.peers.common import ROOT, tq
from tests.tools.peers.tasks import BIN, Peer, redis, redis_version, stop
from tests.tools.peers.workflows import CHAIN_COUNT, CHAIN_LENGTH, GROUP_SIZE
from tests.tools.performance.common import describe_run
from tq.bench.processes import TQ_COMMAND, Sandbox

PACKAGE = "tests.tools.peers.workflows"
CELERY_WORKER = [str(BIN / "celery"), "-A", f"{PACKAGE}.on_celery", "worker", "-l", "ERROR", "-c", "2"]
PEERS = (
    Peer("tq", "on_tq", [*TQ_COMMAND, "worker", f"{PACKAGE}.on_tq"], lambda sandbox: tq(sandbox, 1)),
    Peer("Celery", "on_celery", CELERY_WORKER, redis),
)
ROWS = {
    f"A group of {GROUP_SIZE:,} with a final task (tasks/s)": ",.0f",
    f"{CHAIN_COUNT} chains of {CHAIN_LENGTH} (tasks/s)": ",.0f",
}


def table(only: str, round_count: int) -> Iterator[str]:
    with ExitStack() as stack:
        measurements = {peer.name: stack.enter_context(_serve(peer)) for peer in PEERS if only in peer.name}
        results = rounds.alternate(measurements, round_count)
    yield from rounds.format_by_measurement(results, ROWS)
    yield from describe_run(round_count)
    yield f"· celery {version('celery')} · Redis {redis_version()}"


@contextmanager
def _serve(peer: Peer) -> Iterator[Callable[[], rounds.Figures]]:
    """Run a system's broker and worker, and yield a function that measures one round."""
    with Sandbox("tq-peers-") as sandbox:
        address = peer.broker(sandbox)
        environ = {"PEERS_BROKER": address, "TQ_BROKERS": address}
        worker = sandbox.process("worker", peer.worker, [ROOT], environ)
        worker.start()
        argv = [sys.executable, "-m", f"{PACKAGE}.calling", f"{PACKAGE}.{peer.module}"]
        yield lambda: list(map(float, subprocess.check_output(argv, env=os.environ | environ, cwd=ROOT).split()))
        stop(worker)
