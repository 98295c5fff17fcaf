"""``wait_for_cleanup`` with the workers, clients and brokers of the last release that lacks it."""

import pytest

from tests.integration.cluster.processes import eventually
from tests.integration.upgrade import released
from tests.integration.upgrade.versions import HERE, SETTINGS, WAIT_S, is_caught_up, run, use_version
from tq import Client
from tq.worker.attempts.cleanup_warnings import OLD_CLUSTER_EVENT, OLD_HISTORY_EVENT

pytestmark = pytest.mark.parametrize("old", [released.SEVENTH], ids=lambda release: release.commit, indirect=True)
RESUMED = ["+network", "+primary", "+replica", "+server", "-server", "-network"]
NESTED = ["+network", "+primary", "-primary", "-network"]


class Deployment:
    """Drives the sagas with an old client. Compensations wait until a worker serves their queue."""

    def __init__(self, sandbox, old, nodes, client):
        self.sandbox, self.old, self.client = sandbox, old, client
        self.brokers = ",".join(node.address for node in nodes)

    def start_worker(self, version, queue="default"):
        path = [self.old.code, HERE] if version == "old" else [HERE]
        self.worker = self.sandbox.worker(self.brokers, "hosting_sagas", "--queues", queue, path=path)
        self.worker.start()
        return self.worker

    def call(self, expression):
        return run(f"from hosting_sagas import *; print({expression})", self.brokers, self.old.code).strip()

    def begin(self, name):
        id = self.call(f"provision.submit({name!r}).id")
        self.until(lambda: len(self.client.list(tag=name, state="waiting").tasks) == 2)
        return id

    def resume(self, name, id):
        (child,) = self.client.list(tag=name, type="database").tasks
        self.call(f"proceed.send({child.id!r}, None)")
        self.until(lambda: self.client.explain(id).facts.get("signals"))

    def effects(self, name):
        return (self.sandbox.folder / f"{name}.ledger").read_text().split()

    def until(self, condition):
        eventually("the sagas make progress", condition, self.worker, WAIT_S)


def test_history_keeps_its_rules_under_the_other_worker(sandbox, old):
    broker = sandbox.broker(SETTINGS)
    use_version(broker, old)
    broker.start_ready()
    with Client(broker.address) as client:
        site = Deployment(sandbox, old, [broker], client)
        site.start_worker("old")
        before = site.begin("before")
        assert site.worker.stop() == 0
        broker.kill()
        use_version(broker, None)
        broker.start_ready()

        site.start_worker("new")
        after = site.begin("after")
        site.resume("before", before)
        assert site.worker.stop() == 0
        assert OLD_HISTORY_EVENT in site.worker.log.read_text()
        site.start_worker("old")
        site.resume("after", after)

        assert site.call(f"*map(app.client.cancel, {[before, after]})") == "cancelled cancelling"
        assert site.call(f"app.client.get({after!r}).reason") == "cleanup"
        site.start_worker("old", "undo")
        site.start_worker("new", "undo")
        assert client.wait(after, WAIT_S).state == "cancelled"
        assert site.effects("after") == RESUMED
        site.until(lambda: site.effects("before") == RESUMED)


def test_option_is_reported_until_the_last_broker_is_upgraded(sandbox, old):
    nodes = sandbox.brokers(3, SETTINGS)
    for node, version in zip(nodes, (None, None, old), strict=True):
        use_version(node, version)
        node.start()
    with Client(",".join(node.address for node in nodes), timeout=WAIT_S) as client:
        site = Deployment(sandbox, old, nodes, client)
        worker = site.start_worker("new")
        site.start_worker("old", "undo")
        site.until(lambda: len(client.workers()) == 2)
        mixed = site.begin("mixed")
        assert OLD_CLUSTER_EVENT in worker.log.read_text()
        assert client.cancel(mixed) == "cancelled"
        site.until(lambda: sorted(site.effects("mixed")) == sorted(NESTED))
        spanning = site.begin("spanning")

        assert nodes[2].stop() == 0
        use_version(nodes[2], None)
        nodes[2].start_ready()
        site.until(lambda: is_caught_up(client))
        for name, id in (("upgraded", site.begin("upgraded")), ("spanning", spanning)):
            assert client.cancel(id, wait=WAIT_S) == "cancelled"
            assert site.effects(name) == NESTED
        assert "wait_for_cleanup" in client.explain(mixed).why
        site.until(lambda: is_caught_up(client))
