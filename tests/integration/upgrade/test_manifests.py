"""Manifests during the upgrade from 0.5.0, which has none."""

import pytest

from tests.integration.cluster.processes import eventually
from tests.integration.upgrade import released
from tests.integration.upgrade.versions import HERE, SETTINGS, WAIT_S, use_version
from tq import Client


@pytest.mark.parametrize("old", [released.FIFTH], ids=lambda release: release.commit, indirect=True)
def test_manifest_waits_for_the_downgrade_window_unless_the_app_opts_in(sandbox, old):
    broker = sandbox.broker({**SETTINGS, "leases": {"heartbeat_ms": 500}})

    def restart_broker(version):
        if broker.alive:
            broker.stop()
        use_version(broker, version)
        broker.start_ready()

    def start_worker(version, *code):
        name = f"{version}-{len(sandbox.processes)}"
        worker = sandbox.worker(broker, f"quota_app:{version}", "--name", name, name=name, path=[*code, HERE])
        worker.start()
        return worker

    def registered(worker):
        eventually("the worker has registered", lambda: "session opened" in worker.tail(), worker, WAIT_S)
        return worker

    def submit(**options):
        return client.submit("bill", b"{}", content_type="application/json", **options).id

    restart_broker(old)
    with Client(broker.address) as client:
        rejected, limited = start_worker("published"), registered(start_worker("limited"))
        assert client.wait(submit(queue="billing"), timeout=WAIT_S).state == "completed"
        blocked, unserved = submit(queue="billing"), submit()
        assert rejected.wait(WAIT_S) != 0

        restart_broker(None)
        registered(start_worker("limited")).stop()
        restart_broker(old)  # The new worker has not prevented this downgrade.

        broker.environ["TQ_CLUSTER__DOWNGRADE_WINDOW_MS"] = "0"
        restart_broker(None)
        eventually(
            "the manifest is stored", lambda: "declared_queue" in client.explain(unserved).facts, limited, WAIT_S
        )
        old_worker, published = registered(start_worker("limited", old.code)), registered(start_worker("published"))
        limited.stop()
        published.stop()
        assert client.limits("plan")[0].source == "code"
        assert client.get(blocked).state == "pending"

        old_worker.stop()
        start_worker("unlimited", old.code)
        assert client.wait(blocked, timeout=WAIT_S).state == "completed"
        filled = client.wait(submit(), timeout=WAIT_S)
        assert (filled.state, filled.queue, filled.timeout) == ("completed", "billing", 200)
