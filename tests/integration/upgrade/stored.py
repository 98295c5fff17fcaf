"""Archives a data directory and a backup written by a release: ``python -m tests.integration.upgrade.stored COMMIT``.

Data directories go to ``stored/``, with the state digest that the release computed. Backups go to ``backups/``. Never
regenerate them. They are small and contain a task in each state, so they test a release's format even when its code is
unavailable. The workload uses the current client, so the release must be one that this client accepts.
"""

import lzma
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from tests.integration.upgrade import basic_workload, released, workflow_workload
from tests.integration.upgrade.suspended import suspend_orders
from tq import Client
from tq.devserver.processes import TQ_COMMAND, Broker, Sandbox

FOLDER = Path(__file__).parent / "stored"
BACKUPS = Path(__file__).parent / "backups"
STATE = "state"
"""The file in the data directory that contains the applied index and the digest."""
PRINT_STATE = """
import sys
from tq.store.digest import state_digest
from tq.store.lmdb_store import LmdbStore
from tq.system import RealClock, RealDisk
store = LmdbStore.open(RealDisk(sys.argv[1]), "store", RealClock())
print(store.checkpointed_index, state_digest(store.txn).hex())
assert sys.modules["tq"].__file__.startswith(sys.argv[2])
store.close()
"""


def archive_release(release: released.Release) -> Path:
    with Sandbox("tq-stored-") as sandbox, tempfile.TemporaryDirectory() as folder:
        code = released.unpack(Path(folder), release.commit)
        broker = sandbox.broker({"limits": {"disk_free_min_bytes": 0}}, name="n1")
        broker.environ["PYTHONPATH"] = str(code)
        broker.start_ready()
        with Client(broker.address) as client:
            basic_workload.populate(client, "life")
            workflow_workload.populate(client, "flows")
            suspend_orders(sandbox, broker.address, code)
            _archive_backup(release, broker, code)
        assert broker.stop() == 0, broker.tail()
        state = subprocess.run(
            [sys.executable, "-P", "-c", PRINT_STATE, str(broker.data), str(code)],
            env={"PYTHONPATH": str(code)},
            capture_output=True,
            check=True,
        )
        (broker.data / STATE).write_bytes(state.stdout)
        return write_archive(broker.data, FOLDER / f"{release.commit}.tar.xz")


def write_archive(data: Path, path: Path) -> Path:
    """Archive a data directory. Raises FileExistsError instead of replacing an archive."""
    path.parent.mkdir(exist_ok=True)
    with tarfile.open(path, "x:xz") as archive:
        archive.add(data, "data", filter=_clear_owner)
    return path


def _archive_backup(release: released.Release, broker: Broker, code: Path) -> None:
    process = subprocess.run(
        [*TQ_COMMAND, "backup", "-", "--brokers", broker.address],
        env={"PYTHONPATH": str(code)},
        capture_output=True,
        check=True,
    )
    with lzma.open(BACKUPS / f"{release.commit}.xz", "xb") as stream:
        stream.write(process.stdout)


def _clear_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member


if __name__ == "__main__":
    print(archive_release(released.find(sys.argv[1])))
