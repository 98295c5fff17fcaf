"""Full-disk scenarios for brokers: ``python -m tests.system.powerloss.small_disk NAME FILE_SYSTEM``.

``test_small_disk.py`` runs this in a mount namespace, so the file system is private and disappears with the process.
"""

import shutil
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from random import Random

from tests.integration.cluster.processes import eventually
from tests.integration.cluster.tasks import log_tasks
from tests.support.embedded_host import create_worker
from tests.system.powerloss import file_systems
from tq import Client, Grant, Session
from tq.broker.leader.disk_watch import SAFE_WATERMARK_BYTES
from tq.client.specs import TaskSpec
from tq.devserver.processes import Broker, Sandbox, start_all
from tq.errors import DiskFull
from tq.worker.attempts.held_writes import LOG_DROPPED_EVENT

MIB = 1 << 20


def mount(folder: Path, mib: int) -> None:
    file_systems.mount(sys.argv[2], folder, mib)


def disk(sandbox: Sandbox, mib: int) -> Path:
    """Mount an empty file system of ``mib`` MiB and return its path."""
    folder = sandbox.folder / "disk"
    mount(folder, mib)
    return folder


def broker_on(sandbox: Sandbox, mib: int, free_mib: int) -> Broker:
    """Start a broker on a small disk, with its free-space watermark at ``free_mib``."""
    node = {"data_dir": str(disk(sandbox, mib) / "data")}
    broker = sandbox.broker({"node": node, "limits": {"disk_free_min_bytes": free_mib * MIB}})
    broker.start_ready()
    return broker


def fill_up(folder: Path) -> Path:
    """Fill all free space with an unrelated file, and return its path."""
    junk = folder / "junk"
    file_systems.fill(junk)
    return junk


def fill(client: Client, size: int, batch: int = 1) -> int:
    """Submit tasks until the broker rejects them, and return how many it accepted."""
    accepted = 0
    while True:
        try:
            accepted += len(client.submit_many([TaskSpec("echo", bytes(size)) for _ in range(batch)]))
        except DiskFull:
            return accepted


def restart(broker: Broker, *, kill: bool) -> None:
    if kill:
        broker.kill()
    else:
        assert broker.stop() == 0, broker.tail()
    broker.start_ready()


def check_purge_frees_space(client: Client, broker: Broker) -> None:
    """Check twice that purging tasks frees space for new ones."""
    for _ in range(2):
        client.cancel_many([task.id for task in client.list_all(state="pending")])
        for state in ("cancelled", "completed"):
            assert client.purge_where(state=state).finished
        for _ in range(10):  # A fast client can fill the disk with log entries until the next checkpoint.
            eventually("the broker accepts tasks again", lambda: accepts_task(client), broker)
        fill(client, MIB)


def accepts_task(client: Client) -> bool:
    return accepts(client, [TaskSpec("echo", bytes(MIB))])


def accepts(client: Client, specs: list[TaskSpec]) -> bool:
    try:
        return all(item.outcome == "created" for item in client.submit_many(specs))
    except DiskFull:
        return False


def try_complete(session: Session, grant: Grant, result: bytes) -> bool:
    """Complete a task, and return False if the disk had no space for the result."""
    try:
        assert session.complete(grant, result) == "applied"
    except DiskFull:
        return False
    return True


def submissions() -> None:
    """Submitted tasks fill the disk."""
    with Sandbox("tq-small-") as sandbox:
        broker = broker_on(sandbox, 200, 32)
        with Client(broker.address) as client:
            count = fill(client, MIB)
            restart(broker, kill=True)
            restart(broker, kill=False)
            assert sum(1 for _ in client.list_all(state="pending")) == count
            session = client.register_worker(["echo"])
            for _ in range(10):
                (grant,) = session.claim(wait=5)
                assert session.complete(grant, b"done") == "applied"
            check_purge_frees_space(client, broker)


def scattered() -> None:
    """Tasks that fit none of the store's free pages fill the disk, with the smallest watermark that is not reported."""
    with Sandbox("tq-small-") as sandbox:
        broker = broker_on(sandbox, 160, SAFE_WATERMARK_BYTES // MIB)
        with Client(broker.address, timeout=120) as client:
            for _ in range(50):
                specs = [TaskSpec("echo", bytes(60_000), queue=queue) for queue in "ab" * 15]
                eventually("the broker accepts tasks", partial(accepts, client, specs), broker)
            client.cancel_where(queue="a")
            client.purge_where(queue="a")
            for size, batch in ((500_000, 20), (500_000, 1), (4_200, 1_000)):  # 4,200 bytes take two pages.
                fill(client, size, batch)
                restart(broker, kill=True)
            client.cancel_where(state="pending")
            client.purge_where(state="cancelled")
            eventually("the broker accepts tasks again", partial(accepts, client, [TaskSpec("echo")]), broker)


def small_tasks() -> None:
    """Small tasks with random keys fill the disk, so that cancelling and purging them changes many pages."""
    with Sandbox("tq-small-") as sandbox:
        broker = broker_on(sandbox, 120, SAFE_WATERMARK_BYTES // MIB)
        chance = Random(0)
        with Client(broker.address, timeout=120) as client:
            while accepts(client, [TaskSpec("echo", unique=chance.randbytes(64).hex()) for _ in range(1_000)]):
                pass
            client.cancel_where(state="pending")
            client.purge_where(state="cancelled")
            eventually("the broker accepts tasks again", partial(accepts, client, [TaskSpec("echo")]), broker)


def others() -> None:
    """Another program fills the disk completely."""
    with Sandbox("tq-small-") as sandbox:
        broker = broker_on(sandbox, 200, 32)
        with Client(broker.address) as client:
            count = len(client.submit_many([TaskSpec("echo", bytes(10_000)) for _ in range(500)]))
            broker.kill()
            junk = fill_up(sandbox.folder / "disk")
            broker.start_ready()
            session = client.register_worker(["echo"])
            for grant in session.claim(max_n=100, wait=5):
                assert session.complete(grant, b"done") == "applied"
            assert client.purge_where(state="completed").finished
            assert not accepts_task(client)
            restart(broker, kill=True)
            assert sum(1 for _ in client.list_all(state="pending")) == count - 100
            file_systems.remove(junk)
            eventually("the broker accepts tasks again", lambda: accepts_task(client), broker)


def member() -> None:
    """Another program fills one node's disk. The node still restarts and counts towards the quorum."""
    with Sandbox("tq-small-") as sandbox:
        n1, n2, n3 = nodes = sandbox.brokers(3, {"limits": {"disk_free_min_bytes": 32 * MIB}})
        mount(n3.data, 200)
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
            file_systems.remove(junk)


def writer() -> None:
    """Another program keeps filling one node's disk, which may stop that node. It later has every accepted task."""
    with Sandbox("tq-small-") as sandbox:
        n1, _, n3 = nodes = sandbox.brokers(3, {"limits": {"disk_free_min_bytes": 32 * MIB}})
        mount(n3.data, 200)
        start_all(nodes)
        with Client([node.address for node in nodes], timeout=60) as client:
            count = len(client.submit_many([TaskSpec("echo", bytes(10_000)) for _ in range(100)]))
            with file_systems.keep_filling(n3.data / "junk"):
                for _ in range(100):
                    count += accepts(client, [TaskSpec("echo", bytes(400_000))])
            restart(n3, kill=True)
            n1.kill()  # Every further commit needs n3.
            session = client.register_worker(["echo"])
            for _ in range(count):
                (grant,) = session.claim(wait=30)
                assert session.complete(grant, b"done") == "applied"
            assert sum(1 for _ in client.list_all(state="completed")) == count


def straggler() -> None:
    """A node is paused briefly while low disk space forces log compaction and leaves no space for a snapshot."""
    with Sandbox("tq-small-") as sandbox:
        nodes = sandbox.brokers(3, {"limits": {"disk_free_min_bytes": 32 * MIB}})
        for node in nodes:
            mount(node.data, 300)
        start_all(nodes)
        with Client([node.address for node in nodes]) as client:
            client.submit_many([TaskSpec("echo", bytes(MIB)) for _ in range(8)])
            for _ in range(8):
                client.submit_many([TaskSpec("echo", bytes(MIB)) for _ in range(8)])
            for node in nodes:
                # On XFS, the space that is set aside for growing files can already leave less.
                filler_bytes = max(0, shutil.disk_usage(node.data).free - 100 * MIB)
                (node.data / "other").write_bytes(bytes(filler_bytes))
            leader = client.cluster_status()["cluster"]["leader"]
            slow = next(node for node in nodes if node.name != leader)
            slow.pause()
            for _ in range(5):
                batch = client.submit_many([TaskSpec("echo", bytes(MIB)) for _ in range(4)])
                client.cancel_many([task.id for task in batch])
                client.purge_many([task.id for task in batch])
            slow.resume()
            eventually("the node has caught up", lambda: is_caught_up(client), slow)


def is_caught_up(client: Client) -> bool:
    return len({node.get("applied") for node in client.cluster_status()["nodes"]}) == 1


def results(size: int) -> None:
    """Results fill the disk. Those that do not fit are rejected and can be reported again."""
    with Sandbox("tq-small-") as sandbox:
        broker = broker_on(sandbox, 160, 128)
        with Client(broker.address) as client:
            count = len(client.submit_many([TaskSpec("echo") for _ in range(200)]))
            session = client.register_worker(["echo"])
            grants = session.claim(max_n=count, wait=5)
            rejected = [grant for grant in grants if not try_complete(session, grant, bytes(size))]
            assert 0 < len(rejected) < count
            restart(broker, kill=True)
            assert sum(1 for _ in client.list_all(state="completed")) == count - len(rejected)
            for grant in rejected:
                assert session.complete(grant, b"short") == "applied"
            check_purge_frees_space(client, broker)


def stored_logs(host: str) -> None:
    """Another program fills the disk. Tasks on every executor still complete, and their large logs are dropped."""
    with Sandbox("tq-small-") as sandbox:
        broker = broker_on(sandbox, 200, 32)
        with Client(broker.address) as client, log_tasks.app.use(client):
            handles = [task.submit(name, "flood") for name, task in log_tasks.PLAIN.items()]
            broker.kill()
            fill_up(folder := sandbox.folder / "disk")
            broker.start_ready()  # The broker releases its reserve of 16 MiB, and the other program takes a part of it.
            (folder / "more").write_bytes(bytes(shutil.disk_usage(folder).free - 10 * MIB))
            restart(broker, kill=True)
            worker = create_worker(sandbox, host, broker.address, log_tasks.__name__)
            worker.start()
            for handle in handles:
                handle.result(120)
                assert handle.status().attempt == 1
                assert not any(line.endswith(" 99") for line in handle.log())
            assert LOG_DROPPED_EVENT in worker.log.read_text()


def crowd() -> None:
    """Several clients fill the disk concurrently, and another program also uses it."""
    with Sandbox("tq-small-") as sandbox:
        broker = broker_on(sandbox, 300, 32)
        (sandbox.folder / "disk" / "other").write_bytes(bytes(90 * MIB))

        def submit_until_full(_number: int) -> int:
            with Client(broker.address) as client:
                return fill(client, MIB, 11)

        with ThreadPoolExecutor(4) as pool:
            count = sum(pool.map(submit_until_full, range(4)))
        restart(broker, kill=True)
        with Client(broker.address) as client:
            assert sum(1 for _ in client.list_all(state="pending")) == count
            check_purge_frees_space(client, broker)


def lock_file() -> None:
    """LMDB has no space for a new lock file. The broker exits with an error, and starts once there is space."""
    with Sandbox("tq-small-") as sandbox:
        broker = broker_on(sandbox, 8, 0)
        assert broker.stop() == 0, broker.tail()
        (sandbox.folder / "disk/data/store/lock.mdb").unlink()
        junk = fill_up(sandbox.folder / "disk")
        broker.start()
        assert broker.wait(60) == 1, broker.tail()
        assert "lock.mdb" in broker.tail()
        file_systems.remove(junk)
        broker.start_ready()


SCENARIOS: dict[str, Callable[[], None]] = {
    "submissions": submissions,
    "scattered": scattered,
    "small_tasks": small_tasks,
    "crowd": crowd,
    "others": others,
    "lock_file": lock_file,
    "member": member,
    "writer": writer,
    "straggler": straggler,
    "results": lambda: results(5 * MIB),
    "stored_logs": lambda: stored_logs("worker"),
    "embedded_stored_logs": lambda: stored_logs("asyncio"),
}

if __name__ == "__main__":
    SCENARIOS[sys.argv[1]]()
