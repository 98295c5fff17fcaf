"""Data directories and backups as released versions left them:
``python -m tests.integration.upgrade.stored COMMIT`` keeps those of a release.

Each directory stands in ``stored/`` as an archive, with the state's digest by the code that wrote it, each backup in
``backups/``, and they are never made anew. They are small, and hold a task in each state (life.py), so they show what a
version stores after its code is out of reach.
"""

from __future__ import annotations

import lzma
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from tests.integration.upgrade import life, life_of_workflows, released
from tests.integration.upgrade.suspended import suspend_orders
from tq import Client
from tq.bench.processes import TQ_COMMAND, Broker, Sandbox

FOLDER = Path(__file__).parent / "stored"
BACKUPS = Path(__file__).parent / "backups"
STATE = "state"
"""A file in the data directory: applied index, digest."""
TELL_STATE = """
import sys
from tq.store.digest import state_digest
from tq.store.lmdb_store import LmdbStore
from tq.world import RealClock, RealDisk
store = LmdbStore.open(RealDisk(sys.argv[1]), "store", RealClock())
print(store.checkpointed_index, state_digest(store.txn).hex())
assert sys.modules["tq"].__file__.startswith(sys.argv[2])
store.close()
"""


def keep(release: released.Release) -> Path:
    with Sandbox("tq-stored-") as ground, tempfile.TemporaryDirectory() as folder:
        code = released.unpack(Path(folder), release.commit)
        broker = ground.broker({"limits": {"disk_free_min_bytes": 0}, "http": {}}, name="n1")
        broker.environ["PYTHONPATH"] = str(code)
        if release.has_workflows:
            broker.environ["TQ_HTTP__LISTEN"] = ""
        broker.start_ready()
        with Client(broker.address) as client:
            life.live(client, "life")
            if release.has_workflows:
                life_of_workflows.live(client, "flows")
                if release.has_steps:
                    suspend_orders(ground, broker.address, code)
                _keep_backup(release, broker, code)
        assert broker.stop() == 0, broker.tail()
        state = subprocess.run(
            [sys.executable, "-P", "-c", TELL_STATE, str(broker.data), str(code)], env={"PYTHONPATH": str(code)}, capture_output=True, check=True
        )  # fmt: skip
        (broker.data / STATE).write_bytes(state.stdout)
        FOLDER.mkdir(exist_ok=True)
        path = FOLDER / f"{release.commit}.tar.xz"
        with tarfile.open(path, "w:xz") as archive:
            archive.add(broker.data, "data", filter=_nobodys)
    return path


def _keep_backup(release: released.Release, broker: Broker, code: Path) -> None:
    made = subprocess.run(
        [*TQ_COMMAND, "backup", "-", "--brokers", broker.address], env={"PYTHONPATH": str(code)}, capture_output=True, check=True
    )  # fmt: skip
    with lzma.open(BACKUPS / f"{release.commit}.xz", "wb") as stream:
        stream.write(made.stdout)


def _nobodys(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member


if __name__ == "__main__":
    print(keep(next(release for release in released.RELEASES if release.commit == sys.argv[1])))
