"""Archives the data directory of a release's killed broker: ``python -m tests.integration.upgrade.killed COMMIT``.

The entries after the last checkpoint (the *tail*) contain the steps, signals, compensations and unique keys of
``killed_shop.py``. The next broker must apply them under that release's rules. Never regenerate an archive.
"""

import shutil
import sys
import tempfile
from contextlib import closing
from pathlib import Path
from typing import Final

from tests.integration.upgrade import golden_logs, released
from tests.integration.upgrade.golden_logs import Log
from tests.integration.upgrade.stored import write_archive
from tq.devserver.processes import Process, Sandbox
from tq.model import cbor
from tq.model.task_spec import parse
from tq.raft.offline_reader import OfflineLogReader
from tq.statemachine import commands as c
from tq.statemachine.decode import decode
from tq.store.lmdb_store import LmdbStore
from tq.store.store import STORE_DIRECTORY
from tq.system import RealClock, RealDisk

FOLDER: Final = Path(__file__).parent / "killed_directories"
OUTCOMES: Final = "outcomes.json"
"""The file in the data directory with the tasks that the release reported before it was killed."""
DIGEST: Final = "digest"
"""The file in the data directory with the start of the digest that the release computes for the whole log."""
WAIT_S: Final = 60.0
_SETTINGS: Final = {"limits": {"disk_free_min_bytes": 0}, "storage": {"checkpoint_ms": 10_000}}


def describe_tail(data: Path) -> dict[str, int]:
    """Count what the entries after a directory's checkpoint contain."""
    disk = RealDisk(str(data))
    with closing(LmdbStore.open(disk, STORE_DIRECTORY, RealClock())) as store:
        checkpointed_index = store.checkpointed_index
    entries = [cbor.loads_entry(raw) for _index, raw in OfflineLogReader(disk).read_entries(checkpointed_index) if raw]
    commands = [decode(array, format_) for format_, _time_ms, arrays in entries for array in arrays]
    steps = [item for command in commands if isinstance(command, c.StepsAppend) for item in command.items]
    specs = [parse(raw) for command in commands if isinstance(command, c.Submit) for raw in command.specs]
    return {
        "steps": len(steps),
        "compensations": sum([undo is not None for _id, _fence, _number, _record, undo, _has_progressed in steps]),
        "signals": sum([isinstance(command, c.Signal) for command in commands]),
        "unique keys": sum([spec.unique is not None for spec in specs]),
        "cancellations": sum([isinstance(command, c.Cancel) for command in commands]),
    }


def check_tail(data: Path) -> None:
    """Check that the tail has all of ``killed_shop.fill_tail``, and that the checkpoint has the first order's start."""
    counts = describe_tail(data)
    assert counts.pop("steps") > counts["compensations"]
    assert counts == {"compensations": 4, "signals": 3, "unique keys": 8, "cancellations": 2}


def start_worker(sandbox: Sandbox, brokers: str, *paths: Path) -> Process:
    shutil.copy(Path(__file__).parent / "killed_shop.py", sandbox.folder)  # Keeps this checkout out of tracebacks.
    worker = sandbox.worker(brokers, "killed_shop", path=[*paths, sandbox.folder])
    worker.start()
    return worker


def archive_release(commit: str) -> Path:
    with Sandbox("tq-killed-") as sandbox, tempfile.TemporaryDirectory() as folder:
        code = released.install(Path(folder), commit)
        broker = sandbox.broker(_SETTINGS, name="n1")
        broker.environ["PYTHONPATH"] = str(code)

        def start_client(statement: str, *arguments: str) -> Process:
            argv = [sys.executable, "-P", "-c", f"import killed_shop; killed_shop.{statement}", *arguments]
            client = sandbox.process("client", argv, [code, sandbox.folder], {"TQ_BROKERS": broker.address})
            client.start()
            return client

        broker.start_ready()
        worker = start_worker(sandbox, broker.address, code)
        client = start_client("start(killed_shop.ORDERS[0])")
        assert client.wait(WAIT_S) == 0, client.tail()
        assert worker.stop() == 0, worker.tail()
        assert broker.stop() == 0, broker.tail()  # This writes the checkpoint.

        # The rest must finish before the next checkpoint, so all three processes start together.
        broker.start()
        worker.start()
        client = start_client("main()", str(worker.pid), str(sandbox.folder / OUTCOMES))
        assert client.wait(WAIT_S) == 0, client.tail()
        broker.kill()

        inspected = shutil.copytree(broker.data, sandbox.folder / "inspected", ignore=shutil.ignore_patterns("*.sock"))
        check_tail(inspected)  # If this fails, the machine was too busy. Try again.
        entries = [entry for entry in OfflineLogReader(RealDisk(str(inspected))).read_entries(0) if entry[1]]
        (digests,) = golden_logs.replay_in_release(code, [Log([], entries)])
        (broker.data / DIGEST).write_text(digests[-1].hex())
        shutil.copy(sandbox.folder / OUTCOMES, broker.data)
        return write_archive(broker.data, FOLDER / f"{commit}.tar.xz")


if __name__ == "__main__":
    print(archive_release(sys.argv[1]))
