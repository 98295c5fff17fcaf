"""Runs each release and the current code as real processes, and checks stored data and protocol compatibility."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path

import attrs
import pytest

from tests.integration.cluster.processes import Broker, Sandbox, eventually, start_all
from tests.integration.upgrade import basic_workload, released, workflow_workload
from tests.integration.upgrade.conftest import Old
from tests.integration.upgrade.versions import HERE, SETTINGS, WAIT_S, is_caught_up, read_digest, run, use_version
from tq import Client, TaskSpec
from tq.client.models import TaskInfo
from tq.errors import Unsupported

MIB = 1 << 20


def run_apps(sandbox: Sandbox, brokers: str, client: Path | None, worker: Path | None, apps: Sequence[str]) -> None:
    """Submit and run the tasks of ``apps``. ``client`` and ``worker`` are release directories, or None for the current
    code.
    """
    for app in apps:
        process = sandbox.worker(brokers, app, path=[*filter(None, [worker]), HERE])
        process.start()
        run(f"import {app}; {app}.use()", brokers, client)
        assert process.stop() == 0, process.tail()


def apps_of(old: Old) -> list[str]:
    return ["work", "workflow_tasks"] if old.release.has_workflows else ["work"]


class Workloads:
    """Runs the client workloads that a release supports, and later checks that their state is intact."""

    def __init__(self, old: Old) -> None:
        self._has_workflows = old.release.has_workflows
        self._flows: dict[str, dict[str, str]] = {}

    def populate(self, client: Client, name: str) -> dict[str, str]:
        if self._has_workflows:
            self._flows[name] = workflow_workload.populate(client, name)
        return basic_workload.populate(client, name)

    def finish(self, client: Client) -> None:
        for name, ids in self._flows.items():
            workflow_workload.verify(client, name, ids)
            workflow_workload.finish(client, name, ids)


def read_tasks(client: Client) -> dict[str, TaskInfo]:
    """Return all tasks by ID, without the fields that depend on where and when they were read.

    Only attempt errors are included, because old releases do not report other errors.
    """
    by_id = {}
    for task in client.list_all():
        info = client.get(task.id)
        error = info.error if any(attempt.error for attempt in info.history) else None
        by_id[task.id] = attrs.evolve(info, index=0, progress=None, progress_known=True, error=error)
    return by_id


def test_current_broker_resumes_from_released_data(sandbox: Sandbox, old: Old) -> None:
    broker, workloads = sandbox.broker(SETTINGS), Workloads(old)
    use_version(broker, old)
    broker.start_ready()
    with Client(broker.address) as client:  # This also tests the current client and worker against the old broker.
        run_apps(sandbox, broker.address, None, None, apps_of(old))
        ids = workloads.populate(client, "before")
        session = client.register_worker(["work"], ["held"], name="holds")
        client.submit("work", b"x", queue="held")
        [held] = session.claim(1, wait=10)
        session.checkpoint(held, b"a part")
        before, queues, workers = read_tasks(client), client.queues(), [worker.name for worker in client.workers()]
        assert {task.state for task in before.values()} >= {
            "pending",
            "scheduled",
            "running",
            "completed",
            "dead",
            "cancelled",
            "expired",
        }
        broker.kill()

        use_version(broker, None)
        broker.start_ready()
        assert read_tasks(client) == before
        # These fields depend on the time, or old brokers do not report them.
        ignored = dict.fromkeys(
            (
                "oldest_ready_age",
                "ready_types",
                "more",
                "blocked",
                "oldest_blocked_id",
                "oldest_blocked_age",
                "oldest_stalled_id",
                "oldest_stalled_age",
            )
        )
        assert [attrs.evolve(queue, **ignored) for queue in client.queues()] == [
            attrs.evolve(queue, **ignored) for queue in queues
        ]
        assert [worker.name for worker in client.workers()] == workers

        assert session.complete(held, b"done by both") == "applied"
        client.resume("before-mail")
        new_session = client.register_worker(["work"], ["before-mail"], name="goes on")
        [grant] = new_session.claim(1, wait=10)
        assert grant.spec.payload == b"4"
        assert new_session.complete(grant) == "applied"
        assert client.retry(ids["dead"]) == "pending"
        workloads.finish(client)
        workloads.populate(client, "after")


def test_released_client_and_worker_use_current_broker(sandbox: Sandbox, old: Old) -> None:
    broker = sandbox.broker(SETTINGS)
    use_version(broker, None)
    broker.start_ready()
    assert run("import tq; print(tq.__file__)", broker.address, old.code).startswith(str(old.code))
    ids = json.loads(run((HERE / "basic_workload.py").read_text(), broker.address, old.code))
    with Client(broker.address) as client:
        basic_workload.verify(client, ids)
        if old.release.has_workflows:
            ids = json.loads(run((HERE / "workflow_workload.py").read_text(), broker.address, old.code))
            workflow_workload.verify(client, "flows", ids)
            workflow_workload.finish(client, "flows", ids)
    run_apps(sandbox, broker.address, old.code, old.code, apps_of(old))


def test_rolling_upgrade_keeps_replicas_identical(sandbox: Sandbox, old: Old) -> None:
    """Upgrade under load, with leaders of both versions and one temporary downgrade."""
    nodes, workloads = sandbox.brokers(3, SETTINGS), Workloads(old)
    brokers = ",".join(node.address for node in nodes)
    n1, n2, n3 = nodes
    for node in nodes:
        use_version(node, old)
    start_all(nodes)
    with Client(brokers, timeout=WAIT_S) as client:
        worker = sandbox.worker(brokers, "work", path=[old.code, HERE])
        worker.start()

        def make_leader(node: Broker) -> None:
            client.transfer_leadership(node.name)
            workloads.populate(client, f"{node.name}-{node.starts}")
            run("import work; work.use()", brokers, None)

        def restart(node: Broker, version: Old | None) -> None:
            node.stop()
            use_version(node, version)
            node.start_ready()

        make_leader(n1)
        restart(n1, None)
        make_leader(n1)  # a new leader with old followers
        make_leader(n2)  # an old leader with a new follower
        restart(n3, None)
        restart(n1, old)  # A downgrade is still possible.
        make_leader(n3)
        restart(n1, None)
        restart(n2, None)
        make_leader(n2)
        workloads.finish(client)
        assert worker.stop() == 0, worker.tail()
        eventually("all nodes are caught up and idle", lambda: is_caught_up(client), n1)
    for node in nodes:
        node.kill()
    assert len({read_digest(sandbox.folder, node) for node in nodes}) == 1


@pytest.mark.parametrize("is_leader_old", [False, True])
def test_snapshot_installs_across_versions(sandbox: Sandbox, old: Old, is_leader_old: bool) -> None:
    """The follower is down until the leader has compacted the entries that it needs."""
    leader_version, follower_version = (old, None) if is_leader_old else (None, old)
    nodes = sandbox.brokers(3, {**SETTINGS, "storage": {"log_keep_bytes": MIB}})
    lagging = nodes[2]
    for node in nodes:
        use_version(node, follower_version if node is lagging else leader_version)
    start_all(nodes)
    with Client([node.address for node in nodes], timeout=WAIT_S) as client:
        eventually("all nodes are caught up", lambda: is_caught_up(client), lagging)
        lagging.kill()
        Workloads(old).populate(client, "while it is away")
        for _ in range(8):
            client.submit_many([TaskSpec("echo", bytes(MIB // 4)) for _ in range(8)])
        lagging.start_ready()
        eventually("all nodes are caught up again", lambda: is_caught_up(client), lagging)
        with Client(lagging.address) as follower:
            assert follower.stats()["snapshots"]["installed"] == 1
    for node in nodes:
        node.kill()
    assert len({read_digest(sandbox.folder, node) for node in nodes}) == 1


BROKER_WITH_EAGER_GC = """
import sys
from types import SimpleNamespace
from tq.broker.leader.services import interning_gc
assert interning_gc.limits.NAMES_MAX and interning_gc.REJECTED_PAUSE_MS  # fails if a patched name no longer exists
interning_gc.limits = SimpleNamespace(NAMES_MAX=0)
interning_gc.REJECTED_PAUSE_MS = 50
from tq.cli.main import main
sys.exit(main())
"""
"""A current broker that, as soon as it is the leader, tries to write entries that 0.1.0 does not support."""


@pytest.mark.parametrize("old", [released.FIRST], ids=["be9228d"], indirect=True)
def test_new_log_format_waits_until_all_nodes_are_upgraded(sandbox: Sandbox, old: Old) -> None:
    nodes = sandbox.brokers(3, SETTINGS)
    n1, n2, old_node = nodes
    for node in (n1, n2):
        node.argv[1:3] = ["-P", "-c", BROKER_WITH_EAGER_GC]
        use_version(node, None)
    use_version(old_node, old)
    start_all(nodes)
    with Client([node.address for node in nodes], timeout=WAIT_S) as client:

        def check_replication(leader: Broker) -> None:
            """Make ``leader`` the leader, submit a task, and wait until all nodes have it."""
            if client.cluster_status()["cluster"]["leader"] != leader.name:
                client.transfer_leadership(leader.name)
            client.submit("work")
            eventually("all nodes are caught up", lambda: is_caught_up(client), old_node)

        check_replication(n1)
        check_replication(n2)
        with pytest.raises(Unsupported, match="Upgrade n3"):
            client.create_key("ci")
        with pytest.raises(Unsupported, match="Upgrade n3"):
            client.set_cron("nightly", "@daily", "work")
        client.pause("mail")  # This would also write an audit record, which 0.1.0 does not support.
        check_replication(n1)
        old_node.stop()
        use_version(old_node, None)
        old_node.start_ready()
        check_replication(n1)
        old_node.stop()
        use_version(old_node, old)
        old_node.start()
        assert old_node.wait(WAIT_S) != 0
        assert "this version of tq knows 1 to 2: upgrade" in old_node.tail()
        use_version(old_node, None)
        old_node.start_ready()
        check_replication(n1)
