"""Starts each system's broker and worker, and measures its workflows from a new process in every round."""

import os
import statistics
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib.metadata import version

from tests.tools.peers import rounds
from tests.tools.peers.common import ROOT, tq
from tests.tools.peers.tasks import BIN, CELERY_SETTINGS, TQ_SETTINGS, Peer, redis, redis_version, stop
from tests.tools.peers.tuning import format_tunings, tune
from tests.tools.peers.workflows import CHAIN_COUNT, CHAIN_LENGTH, GROUP_SIZE
from tests.tools.performance.common import describe_run_briefly
from tq.devserver.processes import TQ_COMMAND, Sandbox

PACKAGE = "tests.tools.peers.workflows"
CELERY_WORKER = [str(BIN / "celery"), "-A", f"{PACKAGE}.on_celery", "worker", "-l", "ERROR"]
PEERS = (
    Peer("tq", "on_tq", [*TQ_COMMAND, "worker", f"{PACKAGE}.on_tq"], partial(tq, count=1), settings=TQ_SETTINGS),
    Peer("Celery", "on_celery", CELERY_WORKER, redis, settings=CELERY_SETTINGS),
)
ROWS = {
    f"A group of {GROUP_SIZE:,} with a final task (tasks/s)": ",.0f",
    f"{CHAIN_COUNT} chains of {CHAIN_LENGTH} (tasks/s)": ",.0f",
}


def table(only: str, round_count: int) -> Iterator[str]:
    peers = [peer for peer in PEERS if only in peer.name]
    tunings = {peer.name: tune(peer.name, peer.settings, partial(_measure_overall_rate, peer)) for peer in peers}
    with ExitStack() as stack:
        measurements = {peer.name: stack.enter_context(_serve(peer, tunings[peer.name].fastest)) for peer in peers}
        results = rounds.alternate(measurements, round_count)
    yield from rounds.format_by_measurement(results, ROWS)
    yield from format_tunings(tunings)
    yield from describe_run_briefly(round_count, f"celery {version('celery')}", f"Redis {redis_version()}")


def _measure_overall_rate(peer: Peer, setting: str) -> float:
    with _serve(peer, setting) as measure:
        return statistics.harmonic_mean(measure())


@contextmanager
def _serve(peer: Peer, setting: str) -> Iterator[Callable[[], rounds.Figures]]:
    """Run a system's broker and worker, and yield a function that measures one round."""
    with Sandbox("tq-peers-") as sandbox:
        address = peer.broker(sandbox)
        environ = {"PEERS_BROKER": address, "TQ_BROKERS": address}
        worker = sandbox.process("worker", peer.worker + setting.split(), [ROOT], environ)
        worker.start()
        argv = [sys.executable, "-m", f"{PACKAGE}.calling", f"{PACKAGE}.{peer.module}"]
        yield lambda: list(map(float, subprocess.check_output(argv, env=os.environ | environ, cwd=ROOT).split()))
        stop(worker)
