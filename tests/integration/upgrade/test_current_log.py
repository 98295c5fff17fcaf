"""The previous release applies the log of current brokers with the same digests.

Otherwise, the replicas would diverge during a rolling upgrade.
"""

import os

import attrs
import pytest

from tests.integration.upgrade import golden_logs, released
from tests.integration.upgrade.conftest import Old
from tests.integration.upgrade.golden_logs import Log
from tq.sim.scenario import play
from tq.statemachine import format_version
from tq.statemachine.commands import FormatUpgrade

SEEDS = range(1, 201 if os.environ.get("TQ_LONG") == "1" else 4)


@pytest.mark.usefixtures("quiet")
@pytest.mark.parametrize("old", [released.PREVIOUS], indirect=True, ids=lambda release: release.commit)
@pytest.mark.parametrize("seed", SEEDS)
def test_release_applies_current_log_identically(seed: int, old: Old, monkeypatch: pytest.MonkeyPatch) -> None:
    # As during the downgrade window, the cluster stays in the release's format.
    monkeypatch.setattr(format_version, "FORMATS", range(1, old.release.formats + 1))
    monkeypatch.setattr(FormatUpgrade, "format", old.release.formats)
    cluster = play(seed).cluster
    broker = next(host.broker for host in cluster.hosts.values() if host.broker is not None)
    entries = [(index, entry.data) for index, entry in sorted(cluster.committed.entries.items()) if entry.data]
    log = Log(attrs.astuple(broker.replica.applier.machine.settings), entries)
    assert log.format == old.release.formats
    (digests,) = golden_logs.replay_in_release(old.code, [log])
    assert golden_logs.find_divergence(log, digests) is None
