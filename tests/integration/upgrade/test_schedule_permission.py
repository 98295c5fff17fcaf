"""The `schedule` permission in a cluster that still has a node of 0.4.0."""

from __future__ import annotations

import pytest

from tests.integration.cluster.processes import Sandbox, start_all
from tests.integration.upgrade import released
from tests.integration.upgrade.conftest import Old
from tests.integration.upgrade.versions import NO_WEB_UI, SETTINGS, use_version
from tq import Client, InvalidRequest, Unsupported


@pytest.mark.parametrize("old", [released.FOURTH], ids=lambda release: release.commit, indirect=True)
def test_scheduler_key_waits_for_the_last_old_node(sandbox: Sandbox, old: Old) -> None:
    nodes = sandbox.brokers(3, SETTINGS | NO_WEB_UI)
    use_version(nodes[0], old)
    start_all(nodes)
    with Client(",".join(node.address for node in nodes)) as client:
        for leader in nodes[:2]:
            if not leader.is_leader():
                client.transfer_leadership(leader.name)
            with pytest.raises((InvalidRequest, Unsupported)):
                client.create_key("acme", "scheduler")
            assert client.create_key(f"admin-{leader.name}", "admin").role == "admin"
        nodes[0].stop()
        use_version(nodes[0], None)
        nodes[0].start_ready()
        # This also fails if a new node has applied the old leader's entry, because the name would then be taken.
        assert client.create_key("acme", "scheduler").role == "scheduler"
