"""A large store without row checksums keeps working after an upgrade, and a compaction or rebuild adds them."""

import pytest

from tests.integration.cluster.processes import Broker, Sandbox, eventually, start_all, tq
from tests.integration.upgrade import released
from tests.integration.upgrade.conftest import Old
from tests.integration.upgrade.versions import SETTINGS, run, use_version
from tq import Client

SHORT_LOG = {**SETTINGS, "storage": {"log_keep_bytes": 1 << 20}}
FILL = """
import sys, time, tq
with tq.Client(sys.argv[1]) as client:
    print(*[client.submit("job", bytes(1_000_000)).id for _ in range(12)])
    while any((node["checkpointed"] or 0) < client.last_index for node in client.cluster_status()["nodes"]):
        time.sleep(0.05)
"""


@pytest.mark.timeout(300)
@pytest.mark.parametrize("old", [released.FIFTH], indirect=True, ids=["0.5.0"])
def test_compaction_and_rebuild_add_checksums(sandbox: Sandbox, old: Old) -> None:
    first, second, third = nodes = sandbox.brokers(3, SHORT_LOG)
    brokers = ",".join(node.address for node in nodes)

    def run_offline(node: Broker, *command: str) -> None:
        result = tq(*command, "--config", str(sandbox.folder / f"{node.name}.toml"), brokers=brokers)
        assert result.returncode == 0, result.stderr

    def restart(node: Broker, *command: str) -> None:
        node.stop()
        run_offline(node, *command)
        node.start_ready()
        assert tq("cluster", "wait-ready", brokers=brokers).returncode == 0

    for node in nodes:
        use_version(node, old)
    start_all(nodes)
    ids = run(FILL, brokers, old.code).split()
    first.stop()
    run_offline(first, "compact")  # The old release can still open the result.
    first.start_ready()
    for node in nodes:
        node.stop()
        use_version(node, None)
    start_all(nodes)
    with Client(brokers) as client:
        assert [node["store_format"] for node in client.cluster_status()["nodes"]] == [1, 1, 1]
        restart(first, "compact")
        eventually("the transfer", lambda: tq("cluster", "transfer", "n3", brokers=brokers).returncode == 0, third)
        restart(second, "cluster", "rebuild", "--yes")
        assert "snapshot installed" in second.log.read_text()
        assert [node["store_format"] for node in client.cluster_status()["nodes"]] == [2, 2, 1]
        assert client.states(ids) == ["pending"] * len(ids)
    assert not any("replicas disagree" in node.log.read_text() for node in nodes)
