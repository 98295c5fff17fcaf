"""The documented restore drill: all nodes and disks are lost under load, and a backup is restored."""

import shutil
import threading

from tests.integration.cluster.processes import LOAD_PAUSE_S, ROOT, Process, Sandbox, eventually, start_all, tq
from tests.integration.cluster.replication.node_files import config_of
from tq import Client
from tq.errors import TqError

SETTINGS = {"cluster": {"profile": "fast"}, "limits": {"disk_free_min_bytes": 0}}


class Load:
    """A thread that submits through one client, across the restore. ``accepted`` contains the acknowledged IDs."""

    def __init__(self, addresses: str) -> None:
        self.accepted: list[str] = []
        self._addresses = addresses
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        with Client(self._addresses, timeout=2) as client:
            while not self._stop.wait(LOAD_PAUSE_S):
                try:
                    self.accepted.append(str(client.submit("marked", b"x").id))
                except TqError:
                    continue  # A rejected submission, or one with an unknown outcome, is not counted.

    def stop(self) -> None:
        self._stop.set()
        self._thread.join()


def marks(sandbox: Sandbox, event: str) -> dict[str, list[int]]:
    """Return the fencing tokens of the attempts that recorded ``event``, by task ID."""
    fences = {}
    for path in sandbox.folder.glob(f"{event}-*"):
        fences[path.name.removeprefix(f"{event}-")] = [int(line.split()[2]) for line in path.read_text().splitlines()]
    return fences


def start_workers(sandbox: Sandbox, addresses: str) -> list[Process]:
    workers = []
    for name in ("w1", "w2"):
        arguments = ("--concurrency", "8", "--queues", "default,held")
        environ = {"TQ_TEST_FOLDER": str(sandbox.folder)}
        worker = sandbox.worker(
            addresses,
            "tests.integration.cluster.workers.worker_handlers",
            *arguments,
            name=name,
            path=[ROOT],
            environ=environ,
        )
        worker.start()
        workers.append(worker)
    return workers


def test_work_resumes_from_a_backup_after_all_nodes_are_lost(sandbox: Sandbox) -> None:
    nodes = sandbox.brokers(3, SETTINGS)
    start_all(nodes)
    addresses = ",".join(node.address for node in nodes)
    workers = start_workers(sandbox, addresses)
    file = sandbox.folder / "tq.backup"
    load = Load(addresses)
    try:
        with Client(addresses) as client:
            held = str(client.submit("hold", queue="held").id)
        eventually(
            "some tasks are completed and the held task is running",
            lambda: len(marks(sandbox, "done")) > 50 and held in marks(sandbox, "begun"),
            workers[0],
        )
        before = list(load.accepted)
        follower = next(node for node in nodes if not node.is_leader())
        backup = tq("backup", str(file), brokers=follower.address)
        assert backup.returncode == 0, backup.stderr
        count = len(load.accepted)
        eventually("tasks are accepted after the backup", lambda: len(load.accepted) > count + 50, workers[0])
        for node in nodes:
            node.kill()
        lost_fence = max(fence for fences in marks(sandbox, "done").values() for fence in fences)
        for node in nodes:
            shutil.rmtree(node.data)
        restored = tq("restore", str(file), "--config", str(config_of(nodes[1])))
        assert restored.returncode == 0, restored.stderr
        start_all(nodes)
        count = len(load.accepted)
        eventually("the existing client resumes", lambda: len(load.accepted) > count + 50, workers[0])
    finally:
        load.stop()
    new = load.accepted[count:]
    with Client(addresses) as client:
        for id in before + new:
            assert client.wait(id, timeout=60).state == "completed", id
        eventually("the old attempt loses its lease", lambda: held in marks(sandbox, "lost"), workers[0])
        eventually("a new attempt starts", lambda: len(marks(sandbox, "begun")[held]) == 2, workers[0])
        (sandbox.folder / "release-held").touch()
        assert client.wait(held, timeout=60).state == "completed"
        assert client.get(held).attempt == 1, "the attempt that the restore interrupted must not count"
        assert client.cluster_status()["may_lose"] == 1
    for fences in marks(sandbox, "done").values():
        assert fences == sorted(set(fences))
    for id in new:
        assert marks(sandbox, "done")[id][0] > lost_fence
    assert marks(sandbox, "begun")[held][1] > lost_fence


def test_restore_from_the_directory_of_a_killed_node_loses_nothing(sandbox: Sandbox) -> None:
    node = sandbox.broker({**SETTINGS, "storage": {"checkpoint_ms": 10_000}})  # Most tasks then exist only in the log.
    node.start_ready()
    with Client(node.address) as client:
        ids = [client.submit("echo", b"%d" % number).id for number in range(30)]
        running = tq("restore", str(node.data), "--config", str(config_of(node)))
        assert "is in use" in running.stderr
        node.kill()
        restored = tq("restore", str(node.data), "--config", str(config_of(node)))
        assert restored.returncode == 0, restored.stderr
        node.start_ready()
        assert {client.get(id).state for id in ids} == {"pending"}
