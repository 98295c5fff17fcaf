"""A node's data directory is rolled back to an older copy, as when a volume snapshot is restored."""

import shutil

from tests.integration.cluster.processes import Sandbox, eventually, start_all
from tq import Client, TaskSpec

SETTINGS = {"cluster": {"profile": "fast"}, "limits": {"disk_free_min_bytes": 0}}


def test_rolled_back_node_cannot_form_a_quorum(sandbox: Sandbox) -> None:
    """Only n1 and n2 stored the last tasks, and the rollback removes them from n2."""
    n1, n2, n3 = nodes = sandbox.brokers(3, SETTINGS)
    start_all(nodes)
    copy = sandbox.folder / "copy"
    n2.stop()
    shutil.copytree(n2.data, copy)
    n2.start_ready()
    with Client(n1.address) as client:
        eventually("all nodes are reachable", lambda: client.cluster_status()["may_lose"] == 1, n1)
    n3.kill()
    with Client([n1.address, n2.address]) as client:
        ids = [task.id for task in client.submit_many([TaskSpec("work") for _ in range(50)])]
    n1.kill()
    n2.kill()
    shutil.rmtree(n2.data)
    shutil.move(copy, n2.data)

    n2.start()
    n3.start()
    with Client(n3.address) as client:
        eventually("n3 rejects n2", lambda: "older copy" in unreachable_reason(client, "n2"), n3)
    assert not n2.is_ready()
    assert not n3.is_ready()

    n1.start_ready()
    with Client([n1.address, n3.address]) as client:
        assert {client.get(id, linearizable=True).state for id in ids} == {"pending"}
        assert client.cluster_status()["may_lose"] == 0
        assert "older copy" in unreachable_reason(client, "n2")


def unreachable_reason(client: Client, node: str) -> str:
    """Return the reason that the status gives for an unreachable node."""
    nodes = {row["id"]: row for row in client.cluster_status()["nodes"]}
    return str(nodes[node].get("reason"))
