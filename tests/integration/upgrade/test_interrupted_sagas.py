"""Interrupted sagas with the workers and brokers of the last release whose compensations do not wait."""

import pytest

from tests.integration.cluster.processes import eventually
from tests.integration.upgrade import released
from tests.integration.upgrade.versions import HERE, NO_WEB_UI, SETTINGS, WAIT_S, run, use_version
from tq import Client
from tq.statemachine.log_formats import CLEANUP_FORMAT

pytestmark = pytest.mark.parametrize("old", [released.EIGHTH], ids=lambda release: release.commit, indirect=True)
COMPENSATED = ["+desk", "+account", "-account", "-desk"]
LEASE_S = 6
LEASES = {"leases": {"lease_ms": LEASE_S * 1000, "heartbeat_ms": 1000}}


class Deployment:
    def __init__(self, sandbox, old, broker, client):
        self.sandbox, self.old, self.broker, self.client = sandbox, old, broker, client

    def start_worker(self, version, queue):
        path = [self.old.code, HERE] if version == "old" else [HERE]
        worker = self.sandbox.worker(self.broker.address, "slow_sagas", "--queues", queue, path=path)
        worker.start()
        return worker

    def submit(self, task, name):
        program = f"from slow_sagas import *; print({task}.submit({name!r}).id)"
        return run(program, self.broker.address, self.old.code).strip()

    def effects(self, name):
        ledger = self.sandbox.folder / f"{name}.ledger"
        return ledger.read_text().split() if ledger.exists() else []

    def until(self, condition):
        eventually("the sagas make progress", condition, self.broker, WAIT_S)

    def cancel_in_flight(self, name, id):
        self.until(lambda: "+account" in self.effects(name))
        self.client.cancel(id)

    def check_waited(self, id):
        self.client.wait(id, WAIT_S)
        facts = self.client.explain(id).facts
        # The wait can begin shortly before the cleanup does.
        assert facts["ended_at"] - facts["cleanup_started_at"] > LEASE_S / 2

    def check_compensated(self, name, id):
        assert self.client.wait(id, WAIT_S).state == "cancelled"
        assert list(dict.fromkeys(self.effects(name))) == COMPENSATED  # Tasks run at least once.


def test_sagas_finish_with_old_and_new_workers_during_the_downgrade_window(sandbox, old):
    broker = sandbox.broker(SETTINGS | LEASES)
    use_version(broker, old)
    broker.start_ready()
    with Client(broker.address, timeout=WAIT_S) as client:
        site = Deployment(sandbox, old, broker, client)
        site.start_worker("old", "default")
        children = site.start_worker("new", "children")
        first = site.submit("onboard", "old-broker")
        site.cancel_in_flight("old-broker", first)
        site.check_compensated("old-broker", first)
        assert children.stop() == 0

        spanning = site.submit("onboard", "spanning")
        site.until(lambda: client.list(tag="spanning").tasks and client.get(spanning).state == "waiting")
        assert broker.stop() == 0
        use_version(broker, None)
        broker.start_ready()
        children = site.start_worker("new", "children")
        site.cancel_in_flight("spanning", spanning)
        site.start_worker("new", "default")
        site.check_compensated("spanning", spanning)
        site.check_waited(spanning)
        assert children.stop() == 0

        site.start_worker("old", "children")
        last = site.submit("onboard", "old-child")
        site.cancel_in_flight("old-child", last)
        site.check_compensated("old-child", last)
        assert [node["log_format"] for node in client.cluster_status()["nodes"]] == [CLEANUP_FORMAT]


def test_timeout_of_a_step_in_a_child_process_delays_its_compensation(sandbox, old):
    broker = sandbox.broker(SETTINGS | LEASES | NO_WEB_UI)
    broker.start_ready()
    with Client(broker.address, timeout=WAIT_S) as client:
        site = Deployment(sandbox, old, broker, client)
        site.start_worker("new", "default")
        site.check_waited(site.submit("onboard_in_process", "process"))
