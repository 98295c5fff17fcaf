"""Real clients and workers move to the leader, through addresses that the cluster does not advertise."""

import re
from collections.abc import Iterator
from itertools import count

import anyio
import pytest

from cluster.tcp_proxy import TcpProxy
from tests.integration.cluster.processes import Broker, Sandbox, eventually, start_all
from tests.integration.cluster.replication.leadership import wait_for_leader
from tq import AsyncClient, Client, TaskSpec
from tq.bench.tasks import NOOP

PEER_DELAY_S = 0.005


class Cluster:
    """Three nodes with a delay between them. Clients reach each node through a port forward."""

    def __init__(self, sandbox: Sandbox, proxy: TcpProxy) -> None:
        self.nodes = sandbox.brokers(3, {"limits": {"disk_free_min_bytes": 0}}, proxy.add)
        self.forwards = {node: proxy.add("client", node.name, node.address) for node in self.nodes}
        start_all(self.nodes)
        for source in self.nodes:
            for target in set(self.nodes) - {source}:
                proxy.slow(source.name, target.name, PEER_DELAY_S)

    def leader(self) -> Broker:
        return wait_for_leader(self.nodes)

    def addresses(self) -> str:
        """Return all forwarded addresses, with the leader's last."""
        leader = self.leader()
        return ",".join(self.forwards[node] for node in sorted(self.nodes, key=lambda node: node is leader))


@pytest.fixture(scope="module")
def cluster(shared_sandbox: Sandbox) -> Iterator[Cluster]:
    with TcpProxy() as proxy:
        yield Cluster(shared_sandbox, proxy)


def test_client_and_worker_follow_the_leader(cluster: Cluster, sandbox: Sandbox, queue: str) -> None:
    worker = sandbox.worker(cluster.addresses(), "tq.bench.tasks", "--queues", queue)
    worker.start()
    ids: list[str] = []
    with Client(cluster.addresses(), timeout=30) as client, client.events() as events:

        def run_task_directly() -> bool:
            ids.append(client.submit_many([TaskSpec(type=NOOP, payload=b"", queue=queue)])[0].id)
            task = client.wait(ids[-1], timeout=60)
            assert (task.state, task.attempt, task.crashes) == ("completed", 1, 0)
            worker_node = re.findall(r"\bnode=(\w+)", worker.log.read_text())[-1]
            return client.stats()["node"] == worker_node == cluster.leader().name

        eventually("the client and the worker use the first leader", run_task_directly, worker, timeout=60)
        client.transfer_leadership()
        eventually("the client and the worker use the second leader", run_task_directly, worker, timeout=60)
        completed = (event.id for event in events if event.kind == "completed" and event.queue == queue)
        assert [next(completed) for _ in ids] == ids


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_async_client_moves_between_concurrent_calls(cluster: Cluster, queue: str, backend: str) -> None:
    async def submit_until_moved() -> tuple[int, list[int]]:
        async with AsyncClient(cluster.addresses(), timeout=30) as client:
            with anyio.fail_after(60):
                for rounds in count(1):
                    async with anyio.create_task_group() as tasks:
                        for _ in range(5):
                            tasks.start_soon(client.submit_many, [TaskSpec(type=NOOP, payload=b"", queue=queue)])
                    if (await client.stats())["node"] == cluster.leader().name:
                        return 5 * rounds, [q.pending_total for q in await client.queues() if q.name == queue]
        raise AssertionError

    submitted, pending = anyio.run(submit_until_moved, backend=backend)
    assert pending == [submitted]
