"""Tombstones across the upgrade from 0.4.0: both stored forms and backups."""

import subprocess
import sys

import pytest

from tests.integration.cluster.processes import Sandbox, tq
from tests.integration.upgrade import released
from tests.integration.upgrade.conftest import Old
from tests.integration.upgrade.versions import SETTINGS, WAIT_S, run, use_version
from tests.support.stored_tasks import open_state
from tq.broker.offline import restore
from tq.statemachine import format_version
from tq.statemachine.log_formats import OLDEST_LIVE
from tq.statemachine.tasks import tombstones
from tq.store.store import STORE_FORMAT
from tq.system import RealClock, RealDisk, RealRandom

PURGE = """
import sys, tq
with tq.Client(sys.argv[1]) as client:
    ids = [client.submit("work", b"x", idempotency_key=key).id for key in sys.argv[2:]]
    client.cancel(ids[-1])
    client.purge(ids[-1])
print(*ids)
"""


@pytest.mark.parametrize("old", [released.FOURTH], ids=lambda release: release.commit, indirect=True)
def test_tombstones_survive_upgrade_and_restore(sandbox: Sandbox, old: Old) -> None:
    broker = sandbox.broker(SETTINGS)
    purged: dict[str, str] = {}

    def run_version(version: Old | None, key: str) -> None:
        """Check that all purged tasks are still duplicates, and purge another one."""
        use_version(broker, version)
        broker.start_ready()
        *known, purged[key] = run(
            PURGE, broker.address, version and version.code, [broker.address, *purged, key]
        ).split()
        assert known == list(purged.values())[:-1]

    run_version(old, "before")
    assert broker.stop() == 0
    run_version(None, "after")
    backup = sandbox.folder / "backup"
    assert tq("backup", str(backup), "--brokers", broker.address).returncode == 0
    assert broker.stop() == 0

    restored = sandbox.folder / "restored"
    restored.mkdir()
    disk = RealDisk(str(restored))
    disk.lock()
    with backup.open("rb") as stream:
        restore.restore(disk, RealClock(), RealRandom(), "n1", stream)
    disk.unlock()
    with open_state(str(restored)) as txn:
        assert format_version.load(txn) == OLDEST_LIVE
        ids = [bytes.fromhex(id.replace("-", "")) for id in purged.values()]
        assert all(tombstones.find(txn, id) for id in ids)
        assert [tombstones.queues_of(txn, id) for id in ids] == [None, ["default"]]

    rejected, config = sandbox.folder / "rejected", sandbox.folder / "rejected.toml"
    config.write_text(f'[node]\ndata_dir = "{rejected}"\n')
    old_restore = subprocess.run(
        [sys.executable, "-P", "-m", "tq", "restore", str(backup), "--config", str(config)],
        env={"PYTHONPATH": str(old.code)},
        capture_output=True,
        text=True,
        timeout=WAIT_S,
        check=False,
    )
    assert old_restore.returncode != 0
    assert f"format {STORE_FORMAT}" in old_restore.stderr
    assert [path.name for path in rejected.iterdir()] == ["lock"]

    use_version(broker, old)
    broker.start()
    assert broker.wait(WAIT_S) != 0
    assert f"format {STORE_FORMAT}" in broker.tail()
    run_version(None, "upgraded again")
