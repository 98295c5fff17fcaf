"""Three real brokers, one of which has a wrong clock, a full disk or a slow disk."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import attrs
import pytest

from tests.integration.cluster.processes import Broker, Sandbox, eventually
from tests.support.fault_injection.machine import Machine, Machines, skip_reason
from tq import Client
from tq.client.specs import TaskSpec
from tq.errors import DiskFull

SETTINGS = {
    "leases": {"lease_ms": 1_500, "heartbeat_ms": 400, "session_ms": 1_500},
    "limits": {"disk_free_min_bytes": 1 << 20},
}
MINUTE_MS = 60_000

MISSING = skip_reason()
# Fault injection needs Linux and a C compiler.
pytestmark = pytest.mark.skipif(MISSING is not None, reason=str(MISSING))


@attrs.frozen
class Cluster:
    nodes: list[Broker]
    machines: list[Machine]

    def machine(self, node: Broker) -> Machine:
        return self.machines[self.nodes.index(node)]

    def leader(self) -> Broker:
        leaders: list[Broker] = []

        def condition() -> bool:
            leaders[:] = [node for node in self.nodes if node.alive and node.is_leader()]
            return len(leaders) == 1

        eventually("one node is the leader", condition, next(node for node in self.nodes if node.alive))
        return leaders[0]

    def followers(self) -> list[Broker]:
        leader = self.leader()
        return [node for node in self.nodes if node is not leader]

    @contextmanager
    def client(self, *nodes: Broker) -> Iterator[Client]:
        with Client([node.address for node in nodes or self.nodes]) as client:
            yield client

    def wait_for_status(
        self, description: str, target: Broker, condition: Callable[[dict[str, Any]], bool], timeout: float = 40
    ) -> None:
        """Wait until ``condition`` is true of the entry for ``target`` in the cluster status."""
        with self.client() as client:
            eventually(
                description,
                lambda: any(condition(node) for node in client.cluster_status()["nodes"] if node["id"] == target.name),
                next(node for node in self.nodes if node.alive),
                timeout,
            )


@pytest.fixture(scope="module")
def shared_cluster(shared_sandbox: Sandbox) -> Cluster:
    machines = Machines(shared_sandbox.folder)
    nodes = shared_sandbox.brokers(3, SETTINGS)
    cluster = Cluster(nodes, [machines.under(node) for node in nodes])
    for node in nodes:
        node.start()
    return cluster


@pytest.fixture
def cluster(shared_cluster: Cluster) -> Cluster:
    """The shared cluster, with all faults repaired and all nodes running."""
    for node, machine in zip(shared_cluster.nodes, shared_cluster.machines, strict=True):
        machine.repair()
        if not node.alive:
            node.start()
    for node in shared_cluster.nodes:
        node.wait_ready()
        shared_cluster.wait_for_status(
            f"the clock of {node.name} is right", node, lambda status: status.get("clock") == "ok"
        )
    return shared_cluster


# ---- clocks -------------------------------------------------------------------------------------------


def test_leader_with_a_wrong_clock_steps_down_and_fires_no_timer_early(cluster: Cluster, queue: str) -> None:
    leader = cluster.leader()
    with cluster.client() as client:
        delayed = client.submit("echo", queue=queue, delay=1_800)
        expiring = client.submit("echo", queue=queue, expires_in=1_800)
        cluster.machine(leader).wall_offset_ms = 60 * MINUTE_MS
        eventually(
            "another node is the leader",
            lambda: any(node.is_leader() for node in cluster.nodes if node is not leader),
            leader,
        )
        cluster.wait_for_status(
            "the status reports the wrong clock", leader, lambda status: status.get("clock") == "far"
        )
        assert not leader.is_leader()
        assert client.submit("echo", queue=queue, request_timeout=10).outcome == "created"
        assert client.get(delayed.id, linearizable=True).state == "scheduled"
        assert client.get(expiring.id, linearizable=True).state == "pending"


def test_leadership_is_not_transferred_to_a_node_with_a_wrong_clock(cluster: Cluster, queue: str) -> None:
    leader = cluster.leader()
    wrong, right = cluster.followers()
    cluster.machine(wrong).wall_offset_ms = -10 * MINUTE_MS
    cluster.wait_for_status("the status reports the wrong clock", wrong, lambda status: status.get("clock") == "far")
    leader.terminate()  # A stopping leader chooses its successor.
    eventually("the node with the correct clock is the leader", right.is_leader, right)
    with cluster.client(right, wrong) as client:
        due = client.submit("echo", queue=queue, delay=1.0)
        session = client.register_worker(["echo"], [queue])
        (grant,) = session.claim(wait=10)
        assert grant.id == due.id
        assert session.complete(grant, b"") == "applied"
    leader.wait(20)


def test_small_clock_skew_warns_and_keeps_the_leader(cluster: Cluster) -> None:
    leader = cluster.leader()
    cluster.machine(leader).wall_offset_ms = 20_000
    cluster.wait_for_status("the status warns about the clock", leader, lambda status: status.get("clock") == "warn")
    assert leader.is_leader()


# ---- disks --------------------------------------------------------------------------------------------


def test_follower_with_a_full_disk_stops_and_recovers(cluster: Cluster, queue: str) -> None:
    full = cluster.followers()[0]
    others = [node for node in cluster.nodes if node is not full]
    cluster.machine(full).is_full = True
    with cluster.client(*others) as client:
        items = [client.submit("echo", b"%d" % number, queue=queue, request_timeout=10) for number in range(20)]
        assert {item.outcome for item in items} == {"created"}
        eventually("the node with the full disk stops", lambda: not full.alive, others[0])
        assert "No space left on device" in full.log.read_text()
        more = client.submit("echo", queue=queue, request_timeout=10)
        cluster.machine(full).repair()
        full.start_ready()
        index = client.last_index
    with cluster.client(full) as client:
        for item in [*items, more]:
            assert client.get(item.id, min_index=index).state == "pending"


def test_leader_with_a_full_disk_loses_no_accepted_task(cluster: Cluster, queue: str) -> None:
    """The leader either rejects submissions, or stops and is replaced. Accepted tasks survive in both cases."""
    leader = cluster.leader()
    others = [node for node in cluster.nodes if node is not leader]
    accepted = []
    with cluster.client() as client:
        for number in range(60):
            if number == 20:
                cluster.machine(leader).is_full = True
            try:
                accepted.append(client.submit("echo", b"%d" % number, queue=queue, request_timeout=10).id)
            except DiskFull:
                break  # The free space check rejected the task before a write failed.
    cluster.machine(leader).repair()
    if not leader.alive:
        leader.start_ready()
    with cluster.client(*others) as client:
        seen = {task.id for task in client.list(queue=queue, limit=100, linearizable=True, timeout=20).tasks}
        assert set(accepted) <= seen


def test_low_disk_space_rejects_only_submissions(cluster: Cluster, queue: str) -> None:
    with cluster.client() as client:
        task = client.submit("echo", queue=queue)
        for machine in cluster.machines:
            machine.is_low = True
        for node in cluster.nodes:
            cluster.wait_for_status(
                "the status reports low disk space", node, lambda status: bool(status.get("disk_is_low"))
            )
        with pytest.raises(DiskFull):
            client.submit("echo", queue=queue)
        session = client.register_worker(["echo"], [queue])
        (grant,) = session.claim(wait=10)
        assert grant.id == task.id
        assert session.complete(grant, b"done") == "applied"
        assert client.purge(task.id)
        for machine in cluster.machines:
            machine.repair()
        eventually("submissions are accepted again", lambda: accepts_submission(client, queue), cluster.nodes[0])


def accepts_submission(client: Client, queue: str) -> bool:
    try:
        return client.submit("echo", queue=queue).outcome == "created"
    except DiskFull:
        return False


@pytest.mark.parametrize("role", ["follower", "leader"])
def test_slow_disk_loses_no_tasks(cluster: Cluster, queue: str, role: str) -> None:
    """Each sync on one node takes 300 ms."""
    slow = cluster.leader() if role == "leader" else cluster.followers()[0]
    cluster.machine(slow).sync_ms = 300
    with cluster.client() as client:
        specs = [TaskSpec(type="echo", payload=b"%d" % number, queue=queue) for number in range(200)]
        items = [
            item for start in range(0, 200, 20) for item in client.submit_many(specs[start : start + 20], timeout=20)
        ]
        assert {item.outcome for item in items} <= {"created", "duplicate"}
        seen = client.list(queue=queue, limit=500, linearizable=True, timeout=20).tasks
        assert {task.id for task in seen} == {item.id for item in items}
