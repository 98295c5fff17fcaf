"""Runs each release and the current code as real processes, and checks stored data and protocol compatibility."""

import json
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.integration.cluster.processes import Broker, Sandbox, eventually, start_all
from tests.integration.upgrade import basic_workload, workflow_workload
from tests.integration.upgrade.conftest import Old
from tests.integration.upgrade.versions import (
    HERE,
    SETTINGS,
    WAIT_S,
    is_caught_up,
    read_digest,
    read_formats,
    run,
    start_cluster,
    use_version,
)
from tq import Client, TaskSpec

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
    """Runs the client workloads, and later checks that their state is intact."""

    def __init__(self) -> None:
        self._flows: dict[str, dict[str, str]] = {}

    def populate(self, client: Client, name: str) -> None:
        self._flows[name] = workflow_workload.populate(client, name)
        basic_workload.populate(client, name)

    def finish(self, client: Client) -> None:
        for name, ids in self._flows.items():
            workflow_workload.verify(client, name, ids)
            workflow_workload.finish(client, name, ids)


def test_current_broker_resumes_from_released_data(sandbox: Sandbox, old: Old, tolerant_client: Old) -> None:
    broker = sandbox.broker(SETTINGS)
    use_version(broker, old)
    broker.start_ready()
    run_apps(sandbox, broker.address, old.code, old.code, apps_of(old))
    with subprocess.Popen(
        [sys.executable, HERE / "resuming_workload.py", broker.address, old.workload_kind],
        env={"PYTHONPATH": str(tolerant_client.code), "TQ_BROKERS": broker.address},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as workload:
        ids, flows = json.loads(workload.stdout.readline())
        broker.kill()
        use_version(broker, None)
        broker.start_ready()
        workload.communicate("\n", WAIT_S)
    assert workload.returncode == 0

    with Client(broker.address) as client:
        basic_workload.verify(client, ids)
        client.resume("before-mail")
        session = client.register_worker(["work"], ["before-mail"], name="goes on")
        [grant] = session.claim(1, wait=10)
        assert grant.spec.payload == b"4"
        assert session.complete(grant) == "applied"
        assert client.retry(ids["dead"]) == "pending"
        if flows is not None:
            workflow_workload.verify(client, "before", flows)
            workflow_workload.finish(client, "before", flows)
        Workloads().populate(client, "after")


def test_current_client_and_worker_use_previous_broker(sandbox: Sandbox, previous: Old) -> None:
    broker = sandbox.broker(SETTINGS)
    use_version(broker, previous)
    broker.start_ready()
    run_apps(sandbox, broker.address, None, None, apps_of(previous))


def test_previous_client_and_worker_use_current_broker(sandbox: Sandbox, previous: Old) -> None:
    broker, code = sandbox.broker(SETTINGS), previous.code
    use_version(broker, None)
    broker.start_ready()
    assert run("import tq; print(tq.__file__)", broker.address, code).startswith(str(code))
    ids = json.loads(run((HERE / "basic_workload.py").read_text(), broker.address, code))
    with Client(broker.address) as client:
        basic_workload.verify(client, ids)
        ids = json.loads(run((HERE / "workflow_workload.py").read_text(), broker.address, code))
        workflow_workload.verify(client, "flows", ids)
        workflow_workload.finish(client, "flows", ids)
    run_apps(sandbox, broker.address, code, code, apps_of(previous))


def test_rolling_upgrade_keeps_replicas_identical(sandbox: Sandbox, previous: Old) -> None:
    """Upgrade with leaders of both versions and one temporary downgrade."""
    nodes, workloads = sandbox.brokers(3, SETTINGS), Workloads()
    brokers = ",".join(node.address for node in nodes)
    n1, n2, n3 = nodes
    start_cluster(nodes, previous)
    with Client(brokers, timeout=WAIT_S) as client:
        worker = sandbox.worker(brokers, "work", path=[previous.code, HERE])
        worker.start()

        def make_leader(node: Broker, client_code: Path | None) -> None:
            client.transfer_leadership(node.name)
            workloads.populate(client, f"{node.name}-{node.starts}")
            run("import work; work.use()", brokers, client_code)

        def restart(node: Broker, version: Old | None) -> None:
            node.stop()
            use_version(node, version)
            node.start_ready()

        make_leader(n1, None)
        restart(n2, None)
        make_leader(n3, previous.code)  # An old leader with a new follower.
        make_leader(n2, previous.code)  # A new leader with old followers.
        restart(n3, None)
        restart(n2, previous)  # A downgrade is still possible.
        make_leader(n2, None)
        restart(n1, None)
        restart(n2, None)
        make_leader(n1, None)
        workloads.finish(client)
        assert read_formats(client) == {previous.release.formats}
        assert worker.stop() == 0, worker.tail()
        eventually("all nodes are caught up and idle", lambda: is_caught_up(client), n1)
    for node in nodes:
        node.kill()
    assert len({read_digest(sandbox.folder, node) for node in nodes}) == 1


@pytest.mark.parametrize("is_leader_old", [False, True])
def test_snapshot_installs_across_versions(sandbox: Sandbox, previous: Old, is_leader_old: bool) -> None:
    """The follower is down until the leader has compacted the entries that it needs."""
    leader_version, follower_version = (previous, None) if is_leader_old else (None, previous)
    nodes = sandbox.brokers(3, {**SETTINGS, "storage": {"log_keep_bytes": MIB}})
    lagging = nodes[2]
    for node in nodes:
        use_version(node, follower_version if node is lagging else leader_version)
    start_all(nodes)
    with Client([node.address for node in nodes], timeout=WAIT_S) as client:
        eventually("all nodes are caught up", lambda: is_caught_up(client), lagging)
        lagging.kill()
        Workloads().populate(client, "while it is away")
        for _ in range(8):
            client.submit_many([TaskSpec("echo", bytes(MIB // 4)) for _ in range(8)])
        lagging.start_ready()
        eventually("all nodes are caught up again", lambda: is_caught_up(client), lagging)
        with Client(lagging.address) as follower:
            assert follower.stats()["snapshots"]["installed"] == 1
    for node in nodes:
        node.kill()
    assert len({read_digest(sandbox.folder, node) for node in nodes}) == 1
