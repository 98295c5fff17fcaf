"""Short runs of ``make torture``, with the same faults and the same checker."""

import os
import random
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.cluster.processes import ROOT
from tests.support.fault_injection.machine import skip_reason
from tests.system.hosts import network
from tests.tools.mutants.catalog import MIXED_RESULTS
from tests.tools.mutants.plant import planted
from tests.tools.mutants.suites import sources
from tests.tools.torture.run import Report, torture
from tq.devserver.processes import Sandbox

SECONDS = float(os.environ.get("TQ_TORTURE_SECONDS", "28"))
"""The duration of one round of every fault. A single broker has half as many faults."""
HAS_HOSTS = network.skip_reason() is None


def has_done_enough(report: Report) -> bool:
    """A busy machine needs several rounds for a meaningful check. The test's timeout limits their number."""
    return report.tasks > 200 and report.reads > 20 and report.crashes > 0


def run(sandbox: Sandbox, nodes: int) -> Report:
    seed = int(os.environ.get("TQ_TORTURE_SEED", random.SystemRandom().randrange(1 << 32)))
    print(f"seed {seed}")
    seconds = SECONDS if nodes > 1 else SECONDS / 2
    report = torture(sandbox, seconds, seed, print, nodes, has_done_enough=has_done_enough)
    print("\n".join(report.lines()))
    assert not report.breaches, f"seed {seed}; logs and histories are in {sandbox.keep()}"
    assert has_done_enough(report)
    assert report.faults["kill worker"] > 0
    return report


@pytest.mark.timeout(300)
def test_nothing_is_lost_under_kills_and_pauses(sandbox: Sandbox) -> None:
    report = run(sandbox, 1)
    assert report.faults["kill broker"] > 0


@pytest.mark.release
@pytest.mark.timeout(300)
def test_run_fails_if_tasks_get_the_wrong_results(tmp_path: Path) -> None:
    argv = [sys.executable, "-m", "tests.tools.torture", "--minutes=0.17", "--seed=1", "--nodes=1", "--fixed-members"]
    with sources() as copy, planted(copy, MIXED_RESULTS.name, MIXED_RESULTS.changes):
        environ = {**os.environ, "PYTHONPATH": str(copy), "TMPDIR": str(tmp_path), "TQ_TORTURE_DRAIN_SECONDS": "60"}
        process = subprocess.run(argv, cwd=copy, env=environ, capture_output=True, text=True, check=False)
    output = process.stdout + process.stderr
    assert process.returncode == 1, output
    assert "BREACH outcome" in output


@pytest.mark.skipif(
    HAS_HOSTS and "TQ_LONG" not in os.environ, reason="the test in network namespaces covers these faults"
)
@pytest.mark.timeout(300)
def test_nothing_is_lost_on_three_nodes_under_kills_pauses_and_cuts(sandbox: Sandbox) -> None:
    report = run(sandbox, 3)
    for action in ("kill", "cut", "pause", *(() if skip_reason() else ("skew", "fill"))):
        assert report.faults[f"{action} leader"] > 0
    assert report.state


# Creating network namespaces requires root on Linux.
@pytest.mark.skipif(not HAS_HOSTS, reason=str(network.skip_reason()))
@pytest.mark.timeout(300)
def test_nothing_is_lost_in_network_namespaces() -> None:
    """Run in a subprocess, because the torture test permanently enters one of the namespaces."""
    argv = [sys.executable, "-m", "tests.tools.torture", "--hosts", "--nodes", "3", "--minutes", f"{SECONDS / 60}"]
    completed = subprocess.run(argv, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    assert completed.returncode == 0, completed.stdout
    assert "rekey worker" in completed.stdout
    assert "no breach" in completed.stdout
