"""The oldest release that can share a cluster with current brokers applies their log with the same digests.

Otherwise, the replicas would diverge during a rolling upgrade.
"""

from __future__ import annotations

import os

import attrs
import pytest

from tests.integration.upgrade import golden_logs, released
from tests.integration.upgrade.conftest import Old
from tests.integration.upgrade.golden_logs import Log
from tq.broker.leader.services import incremental
from tq.sim.scenario import play
from tq.sim.workload.account_worker import FallbackAccountWorker
from tq.sim.workload.housekeeping import Housekeeper

SEEDS = range(1, 201 if os.environ.get("TQ_LONG") == "1" else 4)


@pytest.mark.usefixtures("quiet")
@pytest.mark.parametrize("old", [released.FOURTEENTH], indirect=True, ids=lambda release: release.commit)
@pytest.mark.parametrize("seed", SEEDS)
def test_release_applies_current_log_identically(seed: int, old: Old, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(incremental, "next_format_upgrade", lambda *_: None)  # As during the downgrade window.
    for name in ("_generate_plan", "_generate_edit", "_generate_overrides"):  # These requests need the new format.
        monkeypatch.setattr(Housekeeper, name, lambda *_: ())
    monkeypatch.setattr(FallbackAccountWorker, "act", lambda _: None)  # So does a fallback session.
    cluster = play(seed).cluster
    broker = next(host.broker for host in cluster.hosts.values() if host.broker is not None)
    entries = [(index, entry.data) for index, entry in sorted(cluster.committed.entries.items()) if entry.data]
    log = Log(attrs.astuple(broker.replica.applier.machine.settings), entries)
    assert log.format == old.release.formats
    (digests,) = golden_logs.replay_in_release(old.code, [log])
    assert golden_logs.find_divergence(log, digests) is None
