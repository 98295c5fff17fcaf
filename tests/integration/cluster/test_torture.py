"""The short forms of ``make torture``: the same runs, the same checker, each under a minute."""

from __future__ import annotations

import os
import random
import subprocess
import sys

import pytest

from tests.integration.cluster.processes import ROOT
from tests.support.fault_injection.machine import why_not
from tests.system.hosts import network
from tests.tools.torture.run import Report, torture
from tq.bench.processes import Sandbox

SECONDS = float(os.environ.get("TQ_TORTURE_SECONDS", "28"))
"""For one round in which each kind of trouble has its time. A lone broker knows half of them."""
HAS_HOSTS = network.why_not() is None


def run(ground: Sandbox, nodes: int) -> Report:
    seed = int(os.environ.get("TQ_TORTURE_SEED", random.SystemRandom().randrange(1 << 32)))
    print(f"seed {seed}")
    report = torture(ground, SECONDS if nodes > 1 else SECONDS / 2, seed, print, nodes)
    print("\n".join(report.lines()))
    assert not report.breaches, f"seed {seed}; logs and histories are in {ground.keep()}"
    assert report.tasks > 200, "too little was done to prove anything"
    assert report.reads > 20
    assert report.faults["kill worker"] > 0
    assert report.crashes > 0
    return report


@pytest.mark.timeout(300)
def test_nothing_is_lost_under_kills_and_pauses(ground: Sandbox) -> None:
    report = run(ground, 1)
    assert report.faults["kill broker"] > 0


@pytest.mark.skipif(HAS_HOSTS and "TQ_LONG" not in os.environ, reason="hosts of their own, below")  # the same faults
@pytest.mark.timeout(300)
def test_nothing_is_lost_on_three_nodes_under_kills_pauses_and_cuts(ground: Sandbox) -> None:
    report = run(ground, 3)
    for action in ("kill", "cut", "pause", *(() if why_not() else ("skew", "fill"))):
        assert report.faults[f"{action} leader"] > 0
    assert report.state


@pytest.mark.skipif(not HAS_HOSTS, reason=str(network.why_not()))  # only root on Linux can make such hosts
@pytest.mark.timeout(300)
def test_nothing_is_lost_on_hosts_of_their_own() -> None:
    """In a process of its own, which enters one of them for good."""
    argv = [sys.executable, "-m", "tests.tools.torture", "--hosts", "--nodes", "3", "--minutes", f"{SECONDS / 60}"]
    done = subprocess.run(argv, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    assert done.returncode == 0, done.stdout
    assert "rekey worker" in done.stdout
    assert "no breach" in done.stdout
