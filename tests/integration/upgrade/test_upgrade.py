"""Each release and today's code, as real processes: what the one stored, and all that they say to each other."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import attrs
import pytest

from tests.integration.cluster.processes import Broker, Sandbox, eventually, start_all
from tests.integration.upgrade import life, life_of_workflows, released
from tests.integration.upgrade.conftest import Old
from tq import Client, TaskSpec
from tq.client.models import TaskInfo
from tq.errors import Unsupported
from tq.store.digest import state_digest
from tq.store.lmdb_store import LmdbStore
from tq.system import RealClock, RealDisk

HERE = Path(__file__).parent
SETTINGS = {
    "limits": {"disk_free_min_bytes": 0},
    "cluster": {"profile": "fast"},
    "http": {},  # the first release refuses what it does not know
}
WAIT_S = 60.0
MIB = 1 << 20


def use_version(broker: Broker, old: Old | None) -> None:
    """Of its next start. None: today's."""
    broker.environ["PYTHONPATH"] = "" if old is None else str(old.code)
    if old is None or old.release.has_workflows:
        broker.environ["TQ_HTTP__LISTEN"] = ""
    else:
        broker.environ.pop("TQ_HTTP__LISTEN", None)


def run(program: str, brokers: str, code: Path | None) -> str:
    """A Python program of a user, to its end."""
    paths = ":".join(map(str, filter(None, [code, HERE])))
    done = subprocess.run(
        [sys.executable, "-P", "-c", program, brokers], env={"PYTHONPATH": paths, "TQ_BROKERS": brokers},
        capture_output=True, text=True, timeout=WAIT_S, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    return done.stdout


def let_work(ground: Sandbox, brokers: str, client: Path | None, worker: Path | None, apps: Sequence[str]) -> None:
    """Tasks of these apps, submitted and done. ``client``, ``worker``: whose code these run."""
    for app in apps:
        process = ground.worker(brokers, app, path=[*filter(None, [worker]), HERE])
        process.start()
        run(f"import {app}; {app}.use()", brokers, client)
        assert process.stop() == 0, process.tail()


def apps_of(old: Old) -> list[str]:
    return ["work", "work_of_workflows"] if old.release.has_workflows else ["work"]


class Lives:
    """What clients of this release have done at a broker, and whether it stays so."""

    def __init__(self, old: Old) -> None:
        self._has_workflows = old.release.has_workflows
        self._flows: dict[str, dict[str, str]] = {}

    def live(self, client: Client, name: str) -> dict[str, str]:
        if self._has_workflows:
            self._flows[name] = life_of_workflows.live(client, name)
        return life.live(client, name)

    def go_on(self, client: Client) -> None:
        for name, ids in self._flows.items():
            life_of_workflows.look(client, name, ids)
            life_of_workflows.go_on(client, name, ids)


def tasks(client: Client) -> dict[str, TaskInfo]:
    """All that can be read of each, but where and when it was read; and of errors only those of attempts: a release may
    know no other ones."""
    found = {}
    for task in client.list_all():
        info = client.get(task.id)
        error = info.error if any(attempt.error for attempt in info.history) else None
        found[task.id] = attrs.evolve(info, index=0, progress=None, progress_known=True, error=error)
    return found


def test_todays_broker_goes_on_with_what_a_release_stored(ground: Sandbox, old: Old) -> None:
    broker, lives = ground.broker(SETTINGS), Lives(old)
    use_version(broker, old)
    broker.start_ready()
    with Client(broker.address) as client:  # today's client and worker at the old broker, by the way
        let_work(ground, broker.address, None, None, apps_of(old))
        ids = lives.live(client, "before")
        session = client.register_worker(["work"], ["held"], name="holds")
        client.submit("work", b"x", queue="held")
        [held] = session.claim(1, wait=10)
        session.checkpoint(held, b"a part")
        seen, queues, workers = tasks(client), client.queues(), [worker.name for worker in client.workers()]
        assert {task.state for task in seen.values()} >= {
            "pending", "scheduled", "running", "completed", "dead", "cancelled", "expired"
        }  # fmt: skip
        broker.kill()

        use_version(broker, None)
        broker.start_ready()
        assert tasks(client) == seen
        assert [attrs.evolve(queue, oldest_ready_age=None, ready_types=()) for queue in client.queues()] == [
            attrs.evolve(queue, oldest_ready_age=None, ready_types=()) for queue in queues
        ]
        assert [worker.name for worker in client.workers()] == workers

        assert session.complete(held, b"done by both") == "applied"
        client.resume("before-mail")
        again = client.register_worker(["work"], ["before-mail"], name="goes on")
        [grant] = again.claim(1, wait=10)
        assert grant.spec.payload == b"4"
        assert again.complete(grant) == "applied"
        assert client.retry(ids["dead"]) == "pending"
        lives.go_on(client)
        lives.live(client, "after")


def test_a_releases_client_and_worker_at_todays_broker(ground: Sandbox, old: Old) -> None:
    broker = ground.broker(SETTINGS)
    use_version(broker, None)
    broker.start_ready()
    assert run("import tq; print(tq.__file__)", broker.address, old.code).startswith(str(old.code))
    ids = json.loads(run((HERE / "life.py").read_text(), broker.address, old.code))
    with Client(broker.address) as client:
        life.look(client, ids)
        if old.release.has_workflows:
            ids = json.loads(run((HERE / "life_of_workflows.py").read_text(), broker.address, old.code))
            life_of_workflows.look(client, "flows", ids)
            life_of_workflows.go_on(client, "flows", ids)
    let_work(ground, broker.address, old.code, old.code, apps_of(old))


def test_a_cluster_is_upgraded_node_by_node(ground: Sandbox, old: Old) -> None:
    """Under work, with leaders of both versions, and one node back to the old one in between."""
    nodes, lives = ground.brokers(3, SETTINGS), Lives(old)
    brokers = ",".join(node.address for node in nodes)
    n1, n2, n3 = nodes
    for node in nodes:
        use_version(node, old)
    start_all(nodes)
    with Client(brokers, timeout=WAIT_S) as client:
        worker = ground.worker(brokers, "work", path=[old.code, HERE])
        worker.start()

        def lead(node: Broker) -> None:
            client.transfer_leadership(node.name)
            lives.live(client, f"{node.name}-{node.starts}")
            run("import work; work.use()", brokers, None)

        def restart(node: Broker, version: Old | None) -> None:
            node.stop()
            use_version(node, version)
            node.start_ready()

        lead(n1)
        restart(n1, None)
        lead(n1)  # new, and old ones follow
        lead(n2)  # old, and a new one follows
        restart(n3, None)
        restart(n1, old)  # the way back is open
        lead(n3)
        restart(n1, None)
        restart(n2, None)
        lead(n2)
        lives.go_on(client)
        assert worker.stop() == 0, worker.tail()
        eventually("all are level, and at rest", lambda: _is_level(client), n1)
    for node in nodes:
        node.kill()
    assert len({_digest(ground.folder, node) for node in nodes}) == 1


@pytest.mark.parametrize("is_leader_old", [False, True])
def test_a_node_of_the_other_version_gets_the_state(ground: Sandbox, old: Old, is_leader_old: bool) -> None:
    """It was away for longer than the log is kept."""
    leaders, others = (old, None) if is_leader_old else (None, old)
    nodes = ground.brokers(3, {**SETTINGS, "storage": {"log_keep_bytes": MIB}})
    late = nodes[2]
    for node in nodes:
        use_version(node, others if node is late else leaders)
    start_all(nodes)
    with Client([node.address for node in nodes], timeout=WAIT_S) as client:
        eventually("all are level", lambda: _is_level(client), late)
        late.kill()
        Lives(old).live(client, "while it is away")
        for _ in range(8):
            client.submit_many([TaskSpec("echo", bytes(MIB // 4)) for _ in range(8)])
        late.start_ready()
        eventually("all are level again", lambda: _is_level(client), late)
        with Client(late.address) as asked:
            assert asked.stats()["snapshots"]["installed"] == 1
    for node in nodes:
        node.kill()
    assert len({_digest(ground.folder, node) for node in nodes}) == 1


EAGER = """
import sys
from types import SimpleNamespace
from tq.broker import forget_names
forget_names.limits = SimpleNamespace(NAMES_MAX=0)
forget_names.REFUSED_MS = 50
from tq.cli.main import main
sys.exit(main())
"""
"""A broker of today that, as soon as it leads, wants to write what the first release does not know."""


@pytest.mark.parametrize("old", [released.FIRST], ids=["be9228d"], indirect=True)
def test_what_is_new_waits_for_the_last_old_node(ground: Sandbox, old: Old) -> None:
    nodes = ground.brokers(3, SETTINGS)
    n1, n2, late = nodes
    for node in (n1, n2):
        node.argv[1:3] = ["-P", "-c", EAGER]
        use_version(node, None)
    use_version(late, old)
    start_all(nodes)
    with Client([node.address for node in nodes], timeout=WAIT_S) as client:

        def goes_on(leader: Broker) -> None:
            """All nodes have what was submitted after ``leader`` took over."""
            if client.cluster_status()["cluster"]["leader"] != leader.name:
                client.transfer_leadership(leader.name)
            client.submit("work")
            eventually("all are level", lambda: _is_level(client), late)

        goes_on(n1)
        goes_on(n2)
        with pytest.raises(Unsupported, match="Upgrade n3"):
            client.create_key("ci")
        with pytest.raises(Unsupported, match="Upgrade n3"):
            client.set_cron("nightly", "@daily", "work")
        client.pause("mail")  # which the audit would write down
        goes_on(n1)
        late.stop()
        use_version(late, None)
        late.start_ready()
        goes_on(n1)
        late.stop()
        use_version(late, old)
        late.start()
        assert late.wait(WAIT_S) != 0
        assert "this version of tq knows 1 to 2: upgrade" in late.tail()
        use_version(late, None)
        late.start_ready()
        goes_on(n1)


def _is_level(client: Client) -> bool:
    nodes = client.cluster_status()["nodes"]
    seen = {node.get(name) for node in nodes for name in ("commit", "applied", "checkpointed")}
    return len(seen) == 1


def _digest(folder: Path, node: Broker) -> bytes:
    """Of the store that the node has left, by today's code."""
    copy = folder / f"{node.name}-copy"
    shutil.copytree(node.data / "store", copy / "store")
    store = LmdbStore.open(RealDisk(str(copy)), "store", RealClock())
    try:
        return state_digest(store.txn)
    finally:
        store.close()
