"""Workflows with the brokers, workers and clients of the last release that does not record their parts."""

import pytest

from tests.integration.cluster.processes import eventually
from tests.integration.upgrade import released
from tests.integration.upgrade.versions import HERE, NO_WEB_UI, SETTINGS, WAIT_S, is_caught_up, run, use_version
from tq import Client, InvalidState, Unsupported
from tq.statemachine.log_formats import OWNERSHIP_FORMAT

pytestmark = pytest.mark.parametrize("old", [released.NINTH], ids=lambda release: release.commit, indirect=True)
RESULT = b"6"


class Imports:
    def __init__(self, sandbox, old, nodes, client):
        self.sandbox, self.nodes, self.client = sandbox, nodes, client
        self.code = {"old": old.code, "new": None}
        self.brokers = ",".join(node.address for node in nodes)

    def start_worker(self, version, queue):
        path = [*filter(None, [self.code[version]]), HERE]
        worker = self.sandbox.worker(self.brokers, "staged_imports", "--queues", queue, path=path)
        worker.start()
        return worker

    def begin(self, version):
        """Return the IDs of a submitted workflow and of a task that has returned one."""
        worker = self.start_worker(version, "default")
        program = "from staged_imports import *; print(build().submit().id, plan.submit().id)"
        ids = run(program, self.brokers, self.code[version]).split()
        self.until(lambda: self.client.get(ids[1]).state == "waiting")
        assert worker.stop() == 0
        return ids

    def finish(self, version, ids):
        worker = self.start_worker(version, "steps,default")
        assert [self.client.wait(id, WAIT_S).result for id in ids] == [RESULT] * len(ids)
        assert worker.stop() == 0

    def restart(self, node, version):
        assert node.stop() == 0
        use_version(node, version)
        node.start_ready()
        self.until(lambda: is_caught_up(self.client))

    def log_formats(self):
        return {node["log_format"] for node in self.client.cluster_status()["nodes"]}

    def until(self, condition):
        eventually("the cluster makes progress", condition, self.nodes[0], WAIT_S)


def test_workflows_are_recorded_only_after_the_downgrade_window(sandbox, old):
    nodes = sandbox.brokers(3, SETTINGS)
    for node in nodes:
        use_version(node, old)
        node.start()
    with Client(",".join(node.address for node in nodes), timeout=WAIT_S) as client:
        site = Imports(sandbox, old, nodes, client)
        unrecorded = site.begin("new")
        for node in nodes:
            with pytest.raises(Unsupported):
                client.cancel_workflow(unrecorded[0])
            site.restart(node, None)
        unrecorded += site.begin("new")
        for call in (client.workflow, client.cancel_workflow, client.retry_workflow):
            with pytest.raises(Unsupported):
                call(unrecorded[-1])
        assert site.log_formats() == {old.release.formats}
        site.restart(nodes[0], old)

        for node in nodes:
            node.environ["TQ_CLUSTER__DOWNGRADE_WINDOW_MS"] = "0"
            site.restart(node, None)
        site.until(lambda: min(site.log_formats()) >= OWNERSHIP_FORMAT)
        unrecorded += site.begin("old")
        for id in unrecorded:
            with pytest.raises(InvalidState):
                client.cancel_workflow(id)

        recorded = site.begin("new")
        for id in recorded:
            assert client.cancel_workflow(id, wait=WAIT_S) == "cancelled"
            assert client.workflow(id).progress.members["cancelled"] == 5
            client.retry_workflow(id)
        site.finish("old", unrecorded + recorded)
        site.until(lambda: is_caught_up(client))


def test_keyed_workflows_of_an_old_client_are_duplicates(sandbox, old):
    broker = sandbox.broker(SETTINGS | NO_WEB_UI)
    broker.start_ready()
    program = "from staged_imports import *; print(*submit_tolerant())"
    assert run(program, broker.address, old.code) == run(program, broker.address, None)
