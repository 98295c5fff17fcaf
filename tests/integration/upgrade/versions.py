"""Helpers that run brokers and programs with a chosen version of tq."""

import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from tests.integration.cluster.processes import Broker, start_all
from tests.integration.upgrade.conftest import Old
from tq import Client
from tq.store.digest import state_digest
from tq.store.lmdb_store import LmdbStore
from tq.system import RealClock, RealDisk

HERE = Path(__file__).parent
SETTINGS = {
    "limits": {"disk_free_min_bytes": 0},
    "cluster": {"profile": "fast"},
    "http": {},  # Release 0.1.0 rejects unknown settings.
}
NO_WEB_UI = {"http": {"listen": ""}}
"""Keeps a broker with ``SETTINGS`` from serving its web UI on the default port."""
WAIT_S = 60.0


def use_version(broker: Broker, old: Old | None) -> None:
    """Choose the version for the broker's next start. None selects the current code."""
    broker.environ["PYTHONPATH"] = "" if old is None else str(old.code)
    if old is None or old.release.has_workflows:
        broker.environ["TQ_HTTP__LISTEN"] = ""
    else:
        broker.environ.pop("TQ_HTTP__LISTEN", None)


def run(program: str, brokers: str, code: Path | None, arguments: Sequence[str] = ()) -> str:
    """Run a Python program to completion and return its output. Its default argument is ``brokers``."""
    paths = ":".join(map(str, filter(None, [code, HERE])))
    process = subprocess.run(
        [sys.executable, "-P", "-c", program, *(arguments or [brokers])],
        env={"PYTHONPATH": paths, "TQ_BROKERS": brokers},
        capture_output=True,
        text=True,
        timeout=WAIT_S,
        check=False,
    )
    assert process.returncode == 0, process.stderr
    return process.stdout


def start_cluster(nodes: Sequence[Broker], version: Old) -> None:
    for node in nodes:
        use_version(node, version)
    start_all(nodes)


def read_formats(client: Client) -> set[int]:
    return {node["log_format"] for node in client.cluster_status()["nodes"]}


def is_caught_up(client: Client) -> bool:
    nodes = client.cluster_status()["nodes"]
    indexes = {node.get(name) for node in nodes for name in ("commit", "applied", "checkpointed")}
    return len(indexes) == 1


def read_digest(folder: Path, node: Broker) -> bytes:
    """Return the digest of a stopped node's store, computed by the current code."""
    copy = folder / f"{node.name}-copy"
    shutil.copytree(node.data / "store", copy / "store")
    store = LmdbStore.open(RealDisk(str(copy)), "store", RealClock())
    try:
        return state_digest(store.txn)
    finally:
        store.close()
