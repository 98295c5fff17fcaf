"""Three real brokers: any one can fail without losing an accepted task or applying a partial change."""

import json
import re
import shutil
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

import attrs
import pytest

from cluster.tcp_proxy import TcpProxy
from tests.integration.cluster.processes import ROOT, Broker, Sandbox, Wire, eventually, start_all, tq
from tests.integration.cluster.replication.leadership import wait_for_leader
from tq import Client, Retry
from tq.client.specs import TaskSpec
from tq.errors import TqError
from tq.protocol import messages as m

SETTINGS = {
    "cluster": {"profile": "fast"},
    "leases": {"lease_ms": 1_500, "heartbeat_ms": 400, "session_ms": 1_500},
    "limits": {"disk_free_min_bytes": 0},
}
NEVER_S = 3_600.0  # With this default timeout, a call that ignores its own timeout hangs the test.


@attrs.frozen
class Cluster:
    nodes: list[Broker]
    proxy: TcpProxy

    def restore(self) -> None:
        """Heal all links, start or resume all nodes, and wait for a leader."""
        self.proxy.heal_all()
        for node in self.nodes:
            if not node.alive:
                node.start()
            node.resume()
        for node in self.nodes:
            node.wait_ready()
        with Client(addresses(self.nodes)) as client:
            client.list(limit=1, linearizable=True)

    def leader(self) -> Broker:
        return wait_for_leader(self.nodes)

    def followers(self) -> list[Broker]:
        leader = self.leader()
        return [node for node in self.nodes if node is not leader]


@pytest.fixture(scope="module")
def shared_cluster(shared_sandbox: Sandbox) -> Iterator[Cluster]:
    with TcpProxy() as proxy:
        cluster = Cluster(shared_sandbox.brokers(3, SETTINGS, proxy.add), proxy)
        for node in cluster.nodes:
            node.start()
        yield cluster


@pytest.fixture
def cluster(shared_cluster: Cluster) -> Cluster:
    """The shared cluster, restored to health. Each test uses its own queue."""
    shared_cluster.restore()
    return shared_cluster


@pytest.fixture
def nodes(cluster: Cluster) -> list[Broker]:
    return cluster.nodes


def addresses(nodes: list[Broker]) -> list[str]:
    return [node.address for node in nodes]


def result_or_error(call: Callable[[], Any]) -> Any:
    try:
        return call()
    except TqError as error:
        return error


class Background:
    """A call that runs in a thread. ``result`` waits for it."""

    def __init__(self, call: Callable[[], Any]) -> None:
        self._call = call
        self._value: Any = None
        self._error: BaseException | None = None
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        try:
            self._value = self._call()
        except TqError as error:
            self._error = error

    def result(self, seconds: float = 30.0) -> Any:
        self._thread.join(seconds)
        assert not self._thread.is_alive(), f"the call did not return within {seconds:g} s"
        if self._error is not None:
            raise self._error
        return self._value


# ---- any node ---------------------------------------------------------------------------------------


def test_any_node_accepts_and_lists_tasks(nodes: list[Broker], queue: str) -> None:
    clients = [Client(node.address) for node in nodes]
    submitted = [client.submit("echo", b"%d" % number, queue=queue) for number, client in enumerate(clients * 3)]
    index = max(client.last_index for client in clients)
    for client in clients:
        seen = client.list(queue=queue, limit=100, min_index=index).tasks
        assert {task.id for task in seen} == {task.id for task in submitted}
        assert client.get(submitted[0].id, linearizable=True).state == "pending"
        client.close()


# ---- a node dies -----------------------------------------------------------------------------------


def test_accepted_tasks_complete_after_the_leader_is_killed(sandbox: Sandbox, nodes: list[Broker], queue: str) -> None:
    worker = sandbox.worker(",".join(addresses(nodes)), "tq.samples", "--queues", queue, "--concurrency", "20")
    worker.start()
    specs = [TaskSpec(type="echo", payload=b"%d" % number, queue=queue) for number in range(600)]
    with Client(addresses(nodes)) as client:
        before = client.submit_many(specs[:300])
        leader = wait_for_leader(nodes)
        leader.kill()
        after = client.submit_many(specs[300:])
        for number, item in enumerate([*before, *after]):
            assert item.outcome == "created", item
            info = client.wait(item.id, timeout=60)
            assert (info.state, info.result) == ("completed", b"%d" % number)
        leader.start_ready()
        eventually("the old leader follows", lambda: leader.is_ready() and not leader.is_leader(), leader)

        def is_healthy() -> bool:
            """Return whether all nodes are reachable. Peers can take a second to reconnect."""
            status = client.cluster_status()
            return (status["may_lose"], sum(node["reachable"] for node in status["nodes"])) == (1, 3)

        eventually("all nodes see each other again", is_healthy, leader)


def test_client_with_one_follower_address_survives_a_failover(cluster: Cluster, queue: str) -> None:
    follower = cluster.followers()[0]
    with Client(follower.address) as client:
        items = [client.submit("echo", queue=queue)]
        cluster.leader().kill()
        items += [client.submit("echo", queue=queue, request_timeout=10) for _ in range(5)]
        assert [item.outcome for item in items] == ["created"] * 6
        assert len(client.list(queue=queue, linearizable=True).tasks) == 6


@pytest.mark.parametrize("type", ["submit-in-thread", "submit-in-process"])
def test_handlers_use_the_nodes_that_their_worker_discovered(
    sandbox: Sandbox, cluster: Cluster, queue: str, type: str
) -> None:
    configured, other = cluster.followers()
    sandbox.worker(
        configured, "tests.integration.cluster.replication.submitting_app", "--queues", queue, path=[ROOT]
    ).start()
    with Client(other.address) as client:
        assert client.wait(client.submit("leaf", b"{}", queue=queue).id, 60).state == "completed"
        configured.kill()

        info = client.wait(client.submit(type, b"{}", queue=queue, retry=Retry(max_attempts=1)).id, 60)

        assert (info.state, info.error) == ("completed", None)
        assert client.wait(json.loads(info.result), 60).state == "completed"


def test_node_that_was_down_catches_up(cluster: Cluster, queue: str) -> None:
    down = cluster.followers()[0]
    down.kill()
    with Client([node.address for node in cluster.nodes if node is not down]) as client:
        items = client.submit_many([TaskSpec(type="echo", payload=b"x", queue=queue) for _ in range(500)])
        index = client.last_index
    down.start_ready()
    with Client(down.address) as client:
        assert client.get(items[-1].id, min_index=index).state == "pending"


def test_without_a_quorum_writes_fail_in_time_and_local_reads_work(cluster: Cluster, queue: str) -> None:
    with Client(addresses(cluster.nodes)) as client:
        task = client.submit("echo", queue=queue)
        session = client.register_worker(["echo"], [queue])
        index = client.last_index
    survivor, *others = cluster.nodes
    with Client(survivor.address, timeout=NEVER_S) as client:
        client.get(task.id, min_index=index)  # Wait until this node has applied the submission.
        for node in others:
            node.kill()
        calls: dict[str, Callable[[], Any]] = {
            "submit": lambda: client.submit("echo", queue=queue, request_timeout=1),
            "cancel": lambda: client.cancel(task.id, timeout=1),
            "purge": lambda: client.purge(task.id, timeout=1),
            "linearizable read": lambda: client.get(task.id, linearizable=True, timeout=1),
            "workers": lambda: client.workers(timeout=1),
            "register": lambda: client.register_worker(["echo"], [queue], timeout=1),
        }
        for name, call in calls.items():
            assert isinstance(result_or_error(call), TqError), name
        assert "no quorum" in str(result_or_error(calls["submit"])), (
            "the error must name the missing quorum as the cause"
        )
        assert client.get(task.id).state == "pending"
        status = client.cluster_status()
        assert [node["reachable"] for node in status["nodes"]] == [True, False, False]
        assert status["may_lose"] == 0
        others[0].start_ready()
        assert client.submit("echo", queue=queue, request_timeout=10).outcome == "created"
        assert client.get(task.id, linearizable=True).state == "pending"
    assert session.id


def test_five_nodes_tolerate_two_failures(sandbox: Sandbox) -> None:
    nodes = sandbox.brokers(5, SETTINGS)
    start_all(nodes)
    with Client(addresses(nodes)) as client:
        first = client.submit("echo")
        leader = wait_for_leader(nodes)
        eventually("all nodes are reachable", lambda: client.cluster_status()["may_lose"] == 2, leader)
        leader.kill()
        next(node for node in nodes if node.alive).kill()
        second = client.submit("echo", request_timeout=10)
        seen = {task.id for task in client.list(linearizable=True).tasks}
        assert {first.id, second.id} <= seen
        alive = next(node for node in nodes if node.alive)
        eventually("three nodes are reachable", lambda: client.cluster_status()["may_lose"] == 0, alive)


def test_node_reports_the_peers_that_it_is_waiting_for(sandbox: Sandbox) -> None:
    nodes = sandbox.brokers(3, SETTINGS)
    nodes[0].start()
    eventually("the node responds", lambda: tq("cluster-status", brokers=nodes[0].address).returncode == 0, nodes[0])
    status = tq("cluster-status", brokers=nodes[0].address)
    assert "has not formed" in status.stderr
    assert re.search(r"n1 is waiting for n2 \(.*refused\), n3 \(.*refused\) to form the cluster", status.stderr), (
        status.stderr
    )
    assert "waiting" in status.stdout
    assert tq("cluster", "wait-ready", "--within", "1s", brokers=nodes[0].address).returncode == 1
    with Client(nodes[0].address) as client, ThreadPoolExecutor(1) as pool:
        early = pool.submit(client.submit, "echo", b"early")
        for node in nodes[1:]:
            node.start()
        assert early.result(30).outcome == "created", "the submission must wait until the cluster forms"


def test_node_with_an_empty_data_directory_is_rejected(sandbox: Sandbox) -> None:
    """The node has lost its voting record, so it must not rejoin automatically under its old name."""
    nodes = sandbox.brokers(3, SETTINGS)
    start_all(nodes)
    wiped = next(node for node in nodes if not node.is_leader())
    wiped.kill()
    shutil.rmtree(wiped.data)
    wiped.start()
    others = [node for node in nodes if node is not wiped]
    eventually(
        "the node logs why it was rejected",
        lambda: "cannot rejoin the cluster, because its data directory" in wiped.log.read_text(),
        wiped,
    )
    assert not wiped.is_ready()
    status = tq("cluster-status", brokers=wiped.address).stderr
    assert "has not formed" in status
    assert "cannot rejoin the cluster, because its data directory" in status
    status = tq("cluster-status", brokers=",".join(node.address for node in [wiped, *others])).stderr
    assert status.startswith("Degraded."), status
    with Client([node.address for node in others]) as client:
        assert client.submit("echo", b"x").outcome == "created"


def test_leadership_is_transferred_with_or_without_a_target(cluster: Cluster, queue: str) -> None:
    with Client(addresses(cluster.nodes)) as client:
        client.submit("echo", b"before", queue=queue)
        for node in cluster.followers():
            completed = tq("cluster", "transfer", node.name, brokers=",".join(addresses(cluster.nodes)))
            assert (completed.returncode, completed.stderr.strip()) == (0, f"{node.name} is now the leader")
            assert cluster.leader() is node
            client.submit("echo", b"after", queue=queue)
        before = cluster.leader()
        assert client.transfer_leadership() != before.name
        assert cluster.leader() is not before
        rejected = tq("cluster", "transfer", "n9", brokers=before.address)
        assert rejected.returncode == 2
        assert "one of the other voters" in rejected.stderr
        assert client.queues()


# ---- a node is paused or partitioned -----------------------------------------------------------------


@pytest.mark.parametrize("is_cut", [False, True], ids=["connected", "partitioned"])
def test_resumed_leader_serves_no_stale_linearizable_read(cluster: Cluster, queue: str, is_cut: bool) -> None:
    """Linearizable reads wait in the paused leader's sockets while a new leader commits a change.

    The new leader's messages either wait there too, or are blocked by a partition. In the second case, the old leader
    still considers itself the leader when it processes the reads.
    """
    leader = cluster.leader()
    others = [node for node in cluster.nodes if node is not leader]
    with ExitStack() as stack:
        client = stack.enter_context(Client(addresses(others)))
        wires = [stack.enter_context(Wire(leader.address)) for _ in range(20)]
        task = client.submit("echo", queue=queue)
        raw = bytes.fromhex(task.id.replace("-", ""))
        if is_cut:
            cluster.proxy.isolate(leader.name)
        leader.pause()
        eventually("another node is the leader", lambda: any(node.is_leader() for node in others), others[0])
        assert client.cancel(task.id, timeout=10) == "cancelled"
        for wire in wires:
            wire.send(m.GetTask(1, raw, 0, 0, True))
        leader.resume()
        for wire in wires:
            (reply,) = wire.receive(1)
            if isinstance(reply, m.GetReply):
                assert reply.task["state"] == "cancelled"
            else:
                assert isinstance(reply, m.ErrorReply)
        cluster.proxy.rejoin(leader.name)
        eventually("the old leader is a follower", lambda: leader.is_ready() and not leader.is_leader(), leader)
    with Client(leader.address) as client:
        assert client.get(task.id, linearizable=True, timeout=10).state == "cancelled"


def test_partitioned_leader_accepts_nothing_and_rejoins_as_a_follower(cluster: Cluster, queue: str) -> None:
    leader = cluster.leader()
    others = [node for node in cluster.nodes if node is not leader]
    with Client(leader.address, timeout=NEVER_S) as minority, Client(addresses(others)) as majority:
        before = minority.submit("echo", queue=queue)
        cluster.proxy.isolate(leader.name)
        rejected = result_or_error(lambda: minority.submit("echo", queue=queue, request_timeout=3))
        assert isinstance(rejected, TqError)
        assert isinstance(result_or_error(lambda: minority.get(before.id, linearizable=True, timeout=1)), TqError)
        accepted = majority.submit("echo", queue=queue, request_timeout=10)
        assert not leader.is_leader()
        cluster.proxy.rejoin(leader.name)
        # The failed submission may have been committed after all. The accepted tasks must exist.
        seen = {task.id for task in minority.list(queue=queue, linearizable=True, timeout=20).tasks}
        assert {before.id, accepted.id} <= seen
        eventually(
            "all nodes list the same tasks",
            lambda: len({list_task_ids(node, queue) for node in cluster.nodes}) == 1,
            leader,
        )


def list_task_ids(node: Broker, queue: str) -> tuple[str, ...]:
    with Client(node.address) as client:
        return tuple(sorted(task.id for task in client.list(queue=queue, limit=100).tasks))


def test_client_leaves_a_partitioned_node(cluster: Cluster, queue: str) -> None:
    follower = cluster.followers()[0]
    others = [node for node in cluster.nodes if node is not follower]
    with Client(addresses([follower, *others])) as client:
        client.submit("echo", queue=queue)
        cluster.proxy.isolate(follower.name)
        assert client.submit("echo", queue=queue, request_timeout=15).outcome == "created"


def test_client_leaves_a_paused_leader(cluster: Cluster, queue: str) -> None:
    """The connection stays open, so the client must detect the failure itself."""
    leader = cluster.leader()
    others = [node for node in cluster.nodes if node is not leader]
    with Client(addresses([leader, *others])) as client:
        client.submit("echo", queue=queue)
        leader.pause()
        assert client.submit("echo", queue=queue, request_timeout=8).outcome == "created"


def test_worker_leaves_a_paused_leader(sandbox: Sandbox, cluster: Cluster, queue: str) -> None:
    leader = cluster.leader()
    others = [node for node in cluster.nodes if node is not leader]
    brokers = ",".join(addresses([leader, *others]))
    sandbox.worker(brokers, "tq.samples", "--queues", queue).start()
    with Client(addresses(others)) as client:
        assert client.wait(client.submit("echo", queue=queue).id, 30).state == "completed"
        leader.pause()
        assert client.wait(client.submit("echo", queue=queue).id, 30).state == "completed"


@pytest.mark.parametrize("direction", ["inbound", "outbound"])
def test_leader_with_a_one_way_partition_is_replaced(cluster: Cluster, queue: str, direction: str) -> None:
    leader = cluster.leader()
    others = [node for node in cluster.nodes if node is not leader]
    cluster.proxy.isolate(leader.name, out=direction == "outbound", into=direction == "inbound")
    with Client(addresses(others)) as client:
        assert client.submit("echo", queue=queue, request_timeout=15).outcome == "created"


def test_calls_time_out_when_all_nodes_are_paused(cluster: Cluster, queue: str) -> None:
    follower = cluster.followers()[0]
    with (
        Client(addresses(cluster.nodes), timeout=NEVER_S) as cluster_client,
        Client(follower.address, timeout=NEVER_S) as follower_client,
    ):
        task = cluster_client.submit("echo", queue=queue)
        follower_client.get(task.id, linearizable=True)  # The follower may lag briefly.
        for node in cluster.nodes:
            node.pause()
        for client in (cluster_client, follower_client):
            for name, call in {
                "submit": lambda: client.submit("echo", queue=queue, request_timeout=0.5),  # noqa: B023
                "get": lambda: client.get(task.id, timeout=0.5),  # noqa: B023
                "wait": lambda: client.wait(task.id, timeout=0.5),  # noqa: B023
                "status": lambda: client.cluster_status(timeout=0.5),  # noqa: B023
            }.items():
                assert isinstance(result_or_error(call), TqError), name
        for node in cluster.nodes:
            node.resume()
        assert cluster_client.submit("echo", queue=queue, request_timeout=15).outcome == "created"
        assert follower_client.submit("echo", queue=queue, request_timeout=15).outcome == "created"


def test_claim_forwarded_to_a_paused_leader_moves_to_the_new_leader(cluster: Cluster, queue: str) -> None:
    """The follower's connection to the paused leader stays open, so the follower must not wait for it to close."""
    leader, follower = cluster.leader(), cluster.followers()[0]
    with Client(follower.address) as client:
        session = client.register_worker(["echo"], [queue])
        parked = Background(lambda: session.claim(wait=20))
        eventually(
            "the claim is parked", lambda: client.stats()["requests"] > 0 and count_parked_claims(leader) == 1, leader
        )
        leader.pause()
        task = client.submit("echo", queue=queue, request_timeout=15)
        (grant,) = parked.result()
        assert grant.id == task.id


def count_parked_claims(node: Broker) -> int:
    with Client(node.address) as client:
        parked: int = client.stats()["claims_parked"]
        return parked


# ---- operations that survive a failover --------------------------------------------------------------


def test_worker_at_a_follower_keeps_its_leases_across_a_failover(cluster: Cluster, queue: str) -> None:
    follower = cluster.followers()[0]
    with Client(follower.address) as client:
        task = client.submit("echo", queue=queue)
        session = client.register_worker(["echo"], [queue])
        (grant,) = session.claim(wait=5)
        cluster.leader().kill()
        leader = wait_for_leader([node for node in cluster.nodes if node.alive])
        deadline = time.monotonic() + 2 * session.lease

        def beats_past_two_leases() -> bool:
            assert session.heartbeat(timeout=5).lost == ()
            return time.monotonic() > deadline

        eventually("two lease periods pass", beats_past_two_leases, leader)
        assert session.complete(grant, b"done") == "applied"
        info = client.get(task.id)
        assert (info.state, info.crashes, info.fence) == ("completed", 0, grant.fence)


def test_waits_events_claims_and_cancellations_survive_a_failover(cluster: Cluster, queue: str) -> None:
    follower = cluster.followers()[0]
    with Client(follower.address) as client, Client(follower.address) as observer:
        task = client.submit("echo", queue=queue)
        running = client.submit("sleep", queue=queue)
        waited = Background(lambda: observer.wait(task.id, 60))
        with observer.events(timeout=10) as events:
            holder = client.register_worker(["sleep"], [queue])
            (held,) = holder.claim(wait=5)
            assert client.cancel(running.id, grace=60) == "cancelling"
            claimer = client.register_worker(["other"], [queue])
            parked = Background(lambda: claimer.claim(wait=25))
            eventually("the claim is parked", lambda: count_parked_claims(cluster.leader()) == 1, follower)

            cluster.leader().kill()

            other = client.submit("other", queue=queue, request_timeout=10)
            (grant,) = parked.result()
            assert grant.id == other.id
            assert [cancel.id for cancel in holder.heartbeat(timeout=10).cancel] == [running.id]
            assert holder.cancelled(held) == "applied"
            worker = client.register_worker(["echo"], [queue])
            (echo_grant,) = worker.claim(wait=5)
            assert worker.complete(echo_grant, b"done") == "applied"
            assert waited.result().state == "completed"
            seen = []
            for event in events:
                seen.append((event.kind, event.id))
                if event.kind == "completed" and event.id == task.id:
                    break
            assert events.complete
            for expected in (("created", other.id), ("cancelled", running.id), ("completed", task.id)):
                assert seen.count(expected) == 1, (expected, seen)
