"""A backup that no leader has confirmed is made only on request."""

from __future__ import annotations

from pathlib import Path

from tests.unit.cli.fake import run
from tests.unit.cli.test_backup import Cluster
from tq.errors import BrokerUnavailable


def test_a_backup_without_a_leader_needs_the_flag(tmp_path: Path) -> None:
    cluster, file = Cluster(b"state"), tmp_path / "tq.backup"
    cluster.answers["list"] = BrokerUnavailable("the broker's reason", detail={"sent": True})
    failed = run(cluster, "backup", str(file))
    assert (failed.exit_code, file.exists()) == (3, False)
    assert "the broker's reason" in failed.stderr
    assert run(cluster, "backup", str(file), "--allow-stale").exit_code == 0
    assert file.exists()
