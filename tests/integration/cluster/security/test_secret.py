"""Rotating the cluster secret without downtime, as described in docs/reference/configuration.md."""

import uuid

from tests.integration.cluster.processes import Sandbox, start_all
from tq import Client

SETTINGS = {"cluster": {"profile": "fast"}, "limits": {"disk_free_min_bytes": 0}}


def test_secret_is_rotated_by_rolling_restarts(sandbox: Sandbox) -> None:
    nodes = sandbox.brokers(3, SETTINGS)
    start_all(nodes)
    file = sandbox.folder / "secret"
    old, new = file.read_text(), uuid.uuid4().hex + uuid.uuid4().hex
    with Client(",".join(node.address for node in nodes), timeout=60) as client:
        for secrets in ((old, new), (new, old), (new,)):
            file.write_text("".join(f"{secret}\n" for secret in secrets))
            for node in nodes:
                assert node.stop() == 0
                client.submit("t", queue=secrets[0][:8])
                node.start_ready()
        reached = client.cluster_status()["nodes"]
        assert [node["id"] for node in reached if node["reachable"]] == ["n1", "n2", "n3"]
        assert sum(queue.pending_total for queue in client.queues()) == 9
    for node in nodes:
        assert "peer rejected" not in node.log.read_text()
