"""What brokers of today write, applied by the code of each release: each entry leads both to the same state, so
that nodes of a cluster that is being upgraded never differ."""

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
from tq.sim.scenario import play
from tq.statemachine.apply import StateMachine
from tq.store.digest import state_digest
from tq.store.memory import MemoryStore

STORIES = 200 if os.environ.get("TQ_LONG") == "1" else 3
SEEDS = [seed for seed in range(1, 4 * STORIES) if seed % 5 != 3]  # in those nodes come, which old ones do not allow
WITH_KEYS = [seed for seed in SEEDS if not seed % 2][:STORIES]
"""Every other seed has a cluster with keys, workflows and schedules, which the first release does not know."""
WITHOUT = [seed for seed in SEEDS if seed % 2][:STORIES]
APPLY = """
import sys
import cbor2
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


@pytest.mark.usefixtures("quiet")
@pytest.mark.parametrize(
    ("old", "seed"),
    [(release, seed) for release in released.RELEASES for seed in (WITH_KEYS if release.has_workflows else WITHOUT)],
    indirect=["old"],
    ids=lambda value: getattr(value, "commit", value),
)
def test_a_release_makes_the_same_of_it(seed: int, old: Old, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        FormatGate, "supported_range", lambda _self: [1, old.release.formats]
    )  # an old node is there yet
    cluster = play(seed).cluster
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
    done = subprocess.run(
        [sys.executable, "-P", "-c", APPLY, str(old.code)], env={"PYTHONPATH": str(old.code)},
        input=cbor2.dumps([attrs.astuple(settings), entries]), capture_output=True, check=False, timeout=300,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr.decode()
    assert done.stdout.decode().split() == digests
