"""The drill of docs/backup.md: all nodes and their disks are lost under load, and a
new cluster goes on from the backup."""

from __future__ import annotations

import shutil
import threading
from pathlib import Path

from tests.integration.cluster.processes import LOAD_PAUSE_S, ROOT, Broker, Process, Sandbox, eventually, start_all, tq
from tq import Client
from tq.errors import TqError

SETTINGS = {"cluster": {"profile": "fast"}, "limits": {"disk_free_min_bytes": 0}}


class Load:
    """Submits until it is stopped, with one client that outlives the cluster; ``accepted`` is what was answered."""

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
                    continue  # not accepted, or nobody knows: then it is not counted

    def stop(self) -> None:
        self._stop.set()
        self._thread.join()


def marks(ground: Sandbox, event: str) -> dict[str, list[int]]:
    """Fences of the attempts, by task."""
    found = {}
    for path in ground.folder.glob(f"{event}-*"):
        found[path.name.removeprefix(f"{event}-")] = [int(line.split()[2]) for line in path.read_text().splitlines()]
    return found


def config_of(node: Broker) -> Path:
    return node.data.with_name(f"{node.name}.toml")


def workers_of(ground: Sandbox, addresses: str) -> list[Process]:
    workers = []
    for name in ("w1", "w2"):
        arguments = ("--concurrency", "8", "--queues", "default,held")
        environ = {"TQ_TEST_FOLDER": str(ground.folder)}
        worker = ground.worker(
            addresses, "tests.integration.cluster.worker_handlers", *arguments, name=name, path=[ROOT], environ=environ
        )
        worker.start()
        workers.append(worker)
    return workers


def test_all_nodes_are_lost_under_load_and_work_goes_on_from_the_backup(ground: Sandbox) -> None:
    nodes = ground.brokers(3, SETTINGS)
    start_all(nodes)
    addresses = ",".join(node.address for node in nodes)
    workers = workers_of(ground, addresses)
    file = ground.folder / "tq.backup"
    load = Load(addresses)
    try:
        with Client(addresses) as client:
            held = str(client.submit("hold", queue="held").id)
        eventually(
            "tasks are done, and one runs",
            lambda: len(marks(ground, "done")) > 50 and held in marks(ground, "begun"),
            workers[0],
        )
        before = list(load.accepted)
        follower = next(node for node in nodes if not node.is_leader())
        made = tq("backup", str(file), brokers=follower.address)
        assert made.returncode == 0, made.stderr
        count = len(load.accepted)
        eventually("more is accepted", lambda: len(load.accepted) > count + 50, workers[0])
        for node in nodes:
            node.kill()
        lost_fence = max(fence for fences in marks(ground, "done").values() for fence in fences)
        for node in nodes:
            shutil.rmtree(node.data)
        restored = tq("restore", str(file), "--config", str(config_of(nodes[1])))
        assert restored.returncode == 0, restored.stderr
        start_all(nodes)
        count = len(load.accepted)
        eventually("the old client goes on", lambda: len(load.accepted) > count + 50, workers[0])
    finally:
        load.stop()
    new = load.accepted[count:]
    with Client(addresses) as client:
        for id in before + new:
            assert client.wait(id, timeout=60).state == "completed", id
        eventually("the old attempt is told", lambda: held in marks(ground, "lost"), workers[0])
        eventually("the next one runs", lambda: len(marks(ground, "begun")[held]) == 2, workers[0])
        (ground.folder / "release-held").touch()
        assert client.wait(held, timeout=60).state == "completed"
        assert client.get(held).attempt == 1, "the attempt that the disaster ended is not counted"
        assert client.cluster_status()["may_lose"] == 1
    for fences in marks(ground, "done").values():
        assert fences == sorted(set(fences))
    for id in new:
        assert marks(ground, "done")[id][0] > lost_fence
    assert marks(ground, "begun")[held][1] > lost_fence


def test_the_directory_of_a_node_that_was_killed_has_everything(ground: Sandbox) -> None:
    node = ground.broker({**SETTINGS, "storage": {"checkpoint_ms": 10_000}})  # so that most stands in the log alone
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
