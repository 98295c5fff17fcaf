"""Stores gain row checksums only when no node can return to a release that cannot read them."""

from __future__ import annotations

import pytest

from tests.integration.cluster.processes import Broker, Sandbox, eventually, start_all, tq
from tests.integration.upgrade import released
from tests.integration.upgrade.conftest import Old
from tests.integration.upgrade.versions import SETTINGS, use_version
from tq import Client

SHORT_LOG = {**SETTINGS, "storage": {"log_keep_bytes": 1 << 20}}


@pytest.mark.timeout(300)
@pytest.mark.parametrize("old", [released.Release("cd9c1515", 6, has_workflows=True)], indirect=True, ids=["0.5.0"])
def test_rebuilds_snapshots_and_compaction_keep_a_downgrade_possible(sandbox: Sandbox, old: Old) -> None:
    first, second, third = nodes = sandbox.brokers(3, SHORT_LOG)
    brokers = ",".join(node.address for node in nodes)

    def restart(node: Broker, version: Old | None, *command: str) -> None:
        node.stop()
        if command:
            result = tq(*command, "--config", str(sandbox.folder / f"{node.name}.toml"), brokers=brokers)
            assert result.returncode == 0, result.stderr
        use_version(node, version)
        node.start_ready()
        assert tq("cluster", "wait-ready", brokers=brokers).returncode == 0

    def read_status(field: str) -> list[object]:
        return [node.get(field) for node in client.cluster_status()["nodes"]]

    def lead(node: Broker) -> None:
        eventually("the transfer", lambda: tq("cluster", "transfer", node.name, brokers=brokers).returncode == 0, node)

    for node in nodes:
        use_version(node, old)
    start_all(nodes)
    with Client(brokers) as client:
        ids = [client.submit("job", b"small").id]
        restart(first, None, "cluster", "rebuild", "--yes")  # It creates a store, and fills it from the log.
        ids += [client.submit("job", bytes(1_000_000)).id for _ in range(10)]
        restart(first, None, "compact")
        assert read_status("store_format")[0] == 1
        for sender, receiver, version in ((first, second, old), (second, third, None)):
            lead(sender)
            restart(receiver, version, "cluster", "rebuild", "--yes")
            assert "snapshot installed" in receiver.log.read_text()
        restart(first, old)

        for node in nodes:
            node.environ["TQ_CLUSTER__DOWNGRADE_WINDOW_MS"] = "0"
            restart(node, None)
        eventually("the window ends", lambda: not {None, 6} & set(read_status("log_format")), first)
        restart(first, None, "compact")
        lead(first)
        restart(second, None, "cluster", "rebuild", "--yes")
        assert read_status("store_format") == [2, 2, 1]
        assert client.states(ids) == ["pending"] * len(ids)
    assert not any("replicas disagree" in node.log.read_text() for node in nodes)
