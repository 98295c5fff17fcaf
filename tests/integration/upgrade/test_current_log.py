"""Each release applies a log written by current brokers and must reach the same state after every entry.

Otherwise, the replicas would diverge during a rolling upgrade.
"""

from __future__ import annotations

import os
import subprocess
import sys

import attrs
import cbor2
import pytest

from tests.integration.upgrade import released
from tests.integration.upgrade.conftest import Old
from tq.broker.cluster.format_gate import FormatGate
from tq.config import RetentionSection
from tq.sim.scenario import play
from tq.statemachine.apply import StateMachine
from tq.statemachine.log_formats import FORMAT
from tq.store.digest import state_digest
from tq.store.memory import MemoryStore

SCENARIOS = 200 if os.environ.get("TQ_LONG") == "1" else 2
# The excluded seeds add nodes, which old releases do not support.
SEEDS = [seed for seed in range(1, 4 * SCENARIOS) if seed % 5 != 3]
WORKFLOW_SEEDS = [seed for seed in SEEDS if not seed % 2][:SCENARIOS]
"""Even seeds use API keys, workflows and schedules, which 0.1.0 does not support."""
BASIC_SEEDS = [seed for seed in SEEDS if seed % 2][:SCENARIOS]
APPLY = """
import sys
import cbor2
try:
    from tq.statemachine.apply import Settings, StateMachine as Machine
except ImportError:
    from tq.machine.apply import Machine
    from tq.machine.settings import Settings
try:
    from tq.store.digest import state_digest
except ImportError:
    from tq.store.dump import state_digest
from tq.store.memory import MemoryStore
assert sys.modules["tq"].__file__.startswith(sys.argv[1])
settings, entries = cbor2.load(sys.stdin.buffer)
store = MemoryStore()
machine = Machine(store.txn, Settings(*settings))
for index, data in entries:
    machine.apply(index, data)
    print(state_digest(store.txn).hex())
"""


def purge_in_the_old_format(cluster, *_arguments):
    """Replace the scenario's retention phase, whose checks need the newest format."""
    retention = RetentionSection(finished_keep_tasks=5, dead_keep_ms=0, tombstone_keep_ms=1_000)
    for name, host in cluster.hosts.items():
        host.config = attrs.evolve(host.config, retention=retention)
        cluster.kill(name)
    cluster.start_all()
    cluster.elect()
    cluster.run(3_000)
    cluster.settle()


@pytest.mark.usefixtures("quiet")
@pytest.mark.parametrize(
    ("old", "seed"),
    [
        (release, seed)
        for release in released.RELEASES
        for seed in (WORKFLOW_SEEDS if release.has_workflows else BASIC_SEEDS)
    ],
    indirect=["old"],
    ids=lambda value: getattr(value, "commit", value),
)
def test_release_applies_current_log_identically(seed: int, old: Old, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        FormatGate, "supported_range", lambda _self: [1, old.release.formats]
    )  # as if the cluster still had an old node
    is_old_format = old.release.formats < FORMAT
    if is_old_format:
        monkeypatch.setattr("tq.sim.scenario.purge_under_faults", purge_in_the_old_format)
    cluster = play(seed, is_old_format=is_old_format).cluster
    broker = next(iter(cluster.hosts.values())).broker
    assert broker is not None
    settings = broker.replica.applier.machine.settings
    entries = [(index, entry.data) for index, entry in sorted(cluster.committed.entries.items()) if entry.data]
    store = MemoryStore()
    machine = StateMachine(store.txn, settings)
    digests = []
    for index, data in entries:
        machine.apply(index, data)
        digests.append(state_digest(store.txn).hex())
    known_settings = attrs.astuple(settings)[: 6 if is_old_format else None]  # The others need a newer format.
    process = subprocess.run(
        [sys.executable, "-P", "-c", APPLY, str(old.code)],
        env={"PYTHONPATH": str(old.code)},
        input=cbor2.dumps([known_settings, entries]),
        capture_output=True,
        check=False,
        timeout=300,
    )
    assert process.returncode == 0, process.stderr.decode()
    assert process.stdout.decode().split() == digests
