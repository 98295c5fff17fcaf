"""Interrupted fan-outs with the brokers, workers and clients of the last release that does not stage them."""

import pytest

from tests.integration.cluster.processes import eventually
from tests.integration.upgrade import released
from tests.integration.upgrade.versions import HERE, SETTINGS, WAIT_S, run, use_version
from tq import Client
from tq.statemachine.log_formats import STAGING_FORMAT

pytestmark = pytest.mark.parametrize("old", [released.THIRTEENTH], ids=lambda release: release.commit, indirect=True)
RESULT, SIZE = b"[20,21,22]", 3


class Site:
    def __init__(self, sandbox, old, broker, client):
        self.sandbox, self.old, self.broker, self.client = sandbox, old, broker, client

    def start_worker(self, code):
        path = [*filter(None, [code]), HERE]
        worker = self.sandbox.worker(self.broker.address, "changing_campaign", "--queues", "default,mail", path=path)
        worker.start()
        return worker

    def interrupt(self):
        """Return the ID of a campaign whose first attempt has failed."""
        self.earlier_count = len(self.list_mail())
        id = self.client.submit("campaign", b"{}", content_type="application/json").id
        self.until(lambda: self.client.get(id).error is not None)
        self.client.update(id, delay=3600)
        return id

    def finish(self, id):
        """Return how many emails the campaign has sent."""
        self.client.update(id, delay=0)
        assert self.client.wait(id, WAIT_S).result == RESULT
        self.until(lambda: all(task.state == "completed" for task in self.list_mail()))
        return len(self.list_mail()) - self.earlier_count

    def list_mail(self):
        return list(self.client.list_all(queue="mail"))

    def restart(self, version):
        assert self.broker.stop() == 0
        use_version(self.broker, version)
        self.broker.start_ready()

    def log_format(self):
        return self.client.cluster_status()["nodes"][0]["log_format"]

    def until(self, condition):
        eventually("the campaign makes progress", condition, self.broker, WAIT_S)


def test_workflows_are_staged_only_after_the_downgrade_window(sandbox, old):
    broker = sandbox.broker(SETTINGS)
    use_version(broker, old)
    broker.start_ready()
    with Client(broker.address, timeout=WAIT_S) as client:
        site = Site(sandbox, old, broker, client)
        worker = site.start_worker(None)
        assert site.finish(site.interrupt()) == 2 * SIZE

        site.restart(None)
        id = site.interrupt()
        site.restart(old)  # A downgrade between the attempts.
        assert site.finish(id) == 2 * SIZE

        id = site.interrupt()
        broker.environ["TQ_CLUSTER__DOWNGRADE_WINDOW_MS"] = "0"
        site.restart(None)
        site.until(lambda: site.log_format() >= STAGING_FORMAT)
        assert site.finish(id) == 2 * SIZE
        assert client.explain(id).facts["has_repeated_workflow"]

        assert worker.stop() == 0
        site.start_worker(old.code)
        id = site.interrupt()
        program = (
            "from changing_campaign import *; tasks = app.client.list(state='waiting').tasks;"
            "print(*[app.client.explain(task.id).facts['reason'] for task in tasks])"
        )
        assert run(program, broker.address, old.code).split() == ["staged"] * SIZE
        assert site.finish(id) == SIZE
