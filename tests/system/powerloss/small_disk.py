"""What a broker does on a disk that is full, with a file system of its own:
``python -m tests.system.powerloss.small_disk NAME``.

It is run in a mount namespace (see test_small_disk.py), so that nobody else sees the
file system, and it goes with the process.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from tests.integration.cluster.processes import eventually
from tq import Client, Grant, Session
from tq.bench.processes import Broker, Sandbox, start_all
from tq.client.specs import TaskSpec
from tq.errors import DiskFull

MIB = 1 << 20


def disk(ground: Sandbox, mib: int) -> Path:
    """An empty one of that size."""
    folder = ground.folder / "disk"
    folder.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={mib}m", "small", str(folder)], check=True)
    return folder


def broker_on(ground: Sandbox, mib: int, free_mib: int) -> Broker:
    """With the watermark at ``free_mib``."""
    node = {"data_dir": str(disk(ground, mib) / "data")}
    broker = ground.broker({"node": node, "limits": {"disk_free_min_bytes": free_mib * MIB}})
    broker.start_ready()
    return broker


def fill_up(folder: Path) -> Path:
    """Somebody else's file, with all that was free there."""
    junk = folder / "junk"
    with junk.open("wb", buffering=0) as file, suppress(OSError):
        while True:
            file.write(bytes(4096))
    return junk


def fill(client: Client, size: int, batch: int = 1) -> int:
    """Submit tasks until no more are taken; how many were."""
    taken = 0
    while True:
        try:
            taken += len(client.submit_many([TaskSpec("echo", bytes(size)) for _ in range(batch)]))
        except DiskFull:
            return taken


def restart(broker: Broker, *, kill: bool) -> None:
    if kill:
        broker.kill()
    else:
        assert broker.stop() == 0, broker.tail()
    broker.start_ready()


def purge_and_go_on(client: Client, broker: Broker) -> None:
    """What was removed makes room for new tasks, and does so again."""
    for _ in range(2):
        client.cancel_many([task.id for task in client.list_all(state="pending")])
        for state in ("cancelled", "completed"):
            assert client.purge_where(state=state).finished
        eventually("tasks are taken again", lambda: takes(client), broker)
        assert fill(client, MIB) > 5  # how many more, says how busy the machine is


def takes(client: Client) -> bool:
    try:
        return client.submit("echo", bytes(MIB)).outcome == "created"
    except DiskFull:
        return False


def finishes(session: Session, grant: Grant, result: bytes) -> bool:
    """Whether there was room for the result."""
    try:
        assert session.complete(grant, result) == "applied"
    except DiskFull:
        return False
    return True


def submissions() -> None:
    """Filled by tasks."""
    with Sandbox("tq-small-") as ground:
        broker = broker_on(ground, 200, 32)
        with Client(broker.address) as client:
            count = fill(client, MIB)
            restart(broker, kill=True)
            restart(broker, kill=False)
            assert sum(1 for _ in client.list_all(state="pending")) == count
            session = client.register_worker(["echo"])
            for _ in range(10):
                (grant,) = session.claim(wait=5)
                assert session.complete(grant, b"done") == "applied"
            purge_and_go_on(client, broker)


def others() -> None:
    """Filled by somebody else, to the last byte."""
    with Sandbox("tq-small-") as ground:
        broker = broker_on(ground, 200, 32)
        with Client(broker.address) as client:
            count = len(client.submit_many([TaskSpec("echo", bytes(10_000)) for _ in range(500)]))
            broker.kill()
            junk = fill_up(ground.folder / "disk")
            broker.start_ready()
            session = client.register_worker(["echo"])
            for grant in session.claim(max_n=100, wait=5):
                assert session.complete(grant, b"done") == "applied"
            assert client.purge_where(state="completed").finished
            assert not takes(client)
            restart(broker, kill=True)
            assert sum(1 for _ in client.list_all(state="pending")) == count - 100
            junk.unlink()
            eventually("tasks are taken again", lambda: takes(client), broker)


def member() -> None:
    """One node of a cluster, filled by somebody else: it is needed, and comes back."""
    with Sandbox("tq-small-") as ground:
        n1, n2, n3 = nodes = ground.brokers(3, {"limits": {"disk_free_min_bytes": 32 * MIB}})
        n3.data.mkdir(parents=True)
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=200m", "small", str(n3.data)], check=True)
        start_all(nodes)
        with Client([n1.address, n2.address]) as client:
            client.submit_many([TaskSpec("echo", bytes(10_000)) for _ in range(100)])
            n3.kill()
            junk = fill_up(n3.data)
            n3.start_ready()
            n2.kill()
            session = client.register_worker(["echo"])
            for grant in session.claim(max_n=100, wait=10):
                assert session.complete(grant, b"done") == "applied"
            assert client.purge_where(state="completed").finished
            restart(n3, kill=True)
            junk.unlink()


def straggler() -> None:
    """A node that stood still for a moment, while the log is cut short for want of
    room, and there is none for a snapshot."""
    with Sandbox("tq-small-") as ground:
        nodes = ground.brokers(3, {"limits": {"disk_free_min_bytes": 32 * MIB}})
        for node in nodes:
            node.data.mkdir(parents=True)
            subprocess.run(["mount", "-t", "tmpfs", "-o", "size=300m", "small", str(node.data)], check=True)
        start_all(nodes)
        with Client([node.address for node in nodes]) as client:
            client.submit_many([TaskSpec("echo", bytes(MIB)) for _ in range(8)])
            for _ in range(8):
                client.submit_many([TaskSpec("echo", bytes(MIB)) for _ in range(8)])
            for node in nodes:
                room = shutil.disk_usage(node.data).free - 100 * MIB
                (node.data / "other").write_bytes(bytes(room))
            leader = client.cluster_status()["cluster"]["leader"]
            slow = next(node for node in nodes if node.name != leader)
            slow.pause()
            for _ in range(5):
                gone = client.submit_many([TaskSpec("echo", bytes(MIB)) for _ in range(4)])
                client.cancel_many([task.id for task in gone])
                client.purge_many([task.id for task in gone])
            slow.resume()
            eventually("it has caught up", lambda: is_level(client), slow)


def is_level(client: Client) -> bool:
    return len({node.get("applied") for node in client.cluster_status()["nodes"]}) == 1


def results(size: int) -> None:
    """Filled by what workers report: what has no room is refused, for them to say again, and the rest goes on."""
    with Sandbox("tq-small-") as ground:
        broker = broker_on(ground, 160, 128)
        with Client(broker.address) as client:
            count = len(client.submit_many([TaskSpec("echo") for _ in range(200)]))
            session = client.register_worker(["echo"])
            grants = session.claim(max_n=count, wait=5)
            refused = [grant for grant in grants if not finishes(session, grant, bytes(size))]
            assert 0 < len(refused) < count
            restart(broker, kill=True)
            assert sum(1 for _ in client.list_all(state="completed")) == count - len(refused)
            for grant in refused:
                assert session.complete(grant, b"short") == "applied"
            purge_and_go_on(client, broker)


def crowd() -> None:
    """Filled by several at once, while somebody else writes there as well."""
    with Sandbox("tq-small-") as ground:
        broker = broker_on(ground, 300, 32)
        (ground.folder / "disk" / "other").write_bytes(bytes(90 * MIB))

        def one(_number: int) -> int:
            with Client(broker.address) as client:
                return fill(client, MIB, 11)

        with ThreadPoolExecutor(4) as pool:
            count = sum(pool.map(one, range(4)))
        restart(broker, kill=True)
        with Client(broker.address) as client:
            assert sum(1 for _ in client.list_all(state="pending")) == count
            purge_and_go_on(client, broker)


SCENARIOS: dict[str, Callable[[], None]] = {
    "submissions": submissions,
    "crowd": crowd,
    "others": others,
    "member": member,
    "straggler": straggler,
    "results": lambda: results(5 * MIB),
}

if __name__ == "__main__":
    SCENARIOS[sys.argv[1]]()
