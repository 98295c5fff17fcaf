"""Loops that the release before ``pause_on`` began continue with its workers and the current ones."""

import pytest

from tests.integration.cluster.processes import eventually, tq
from tests.integration.upgrade import released
from tests.integration.upgrade.billing_loops import LEDGER
from tests.integration.upgrade.versions import HERE, SETTINGS, WAIT_S, run, use_version
from tq import Client
from tq.statemachine.log_formats import KEY_FILTER_FORMAT, RUN_OPTIONS_FORMAT

pytestmark = pytest.mark.parametrize("old", [released.NINTH], ids=lambda release: release.commit, indirect=True)
CUSTOMERS = ["ana", "bo", "cy", "di"]
PERIODS_MAX = 200


class Billing:
    def __init__(self, sandbox, old, broker, client):
        self.sandbox, self.old, self.broker, self.client = sandbox, old, broker, client
        self.period = 1
        program = f"from billing_loops import *; print(*[subscription.submit(name).id for name in {CUSTOMERS}])"
        self.ids = run(program, broker.address, old.code).split()

    def start_worker(self, version, release="first"):
        """Start a worker with one slot, so that it cannot take all loops from another worker."""
        path = [self.old.code, HERE] if version == "old" else [HERE]
        name = f"{version}-{release}-{self.period}"
        arguments = ("--name", name, "--concurrency", "1")
        worker = self.sandbox.worker(
            self.broker.address, "billing_loops", *arguments, name=name, path=path, environ={"RELEASE": release}
        )
        worker.start()
        self.until(lambda: name in [each.name for each in self.client.workers()])
        return worker

    def until(self, condition):
        eventually("the loops make progress", condition, self.broker, WAIT_S)

    def tasks(self):
        return [self.client.get(id) for id in self.ids]

    def wait_for_period(self):
        def has_begun(task):
            return int(task.headers.get("tq-run", 1)) == self.period and self.client.steps(task.id).steps[1:]

        self.until(lambda: all(map(has_begun, self.tasks())))

    def send(self, value):
        for id in self.ids:
            self.client.signal(id, "renew", value, content_type="application/json")

    def renew(self):
        assert self.period < PERIODS_MAX, "one of the workers never receives a loop"
        self.send(b"true")
        self.period += 1
        self.wait_for_period()

    def pause_at_typo(self):
        worker = self.start_worker("new", "typo")
        self.send(b"true")
        self.until(lambda: all(task.divergence and task.divergence.cause == "error" for task in self.tasks()))
        assert worker.stop() == 0

    def resume(self):
        for task in self.tasks():
            if task.divergence:  # An automatic try may have come first.
                self.client.resolve(task.id, "retry")
        self.period += 1

    def read_ledger(self):
        return [line.split() for line in (self.sandbox.folder / LEDGER).read_text().splitlines()]

    def log_format(self):
        (node,) = self.client.cluster_status()["nodes"]
        return node["log_format"]


def test_loops_continue_with_old_and_new_workers(sandbox, old):
    broker = sandbox.broker(SETTINGS)
    use_version(broker, old)
    broker.start_ready()
    with Client(broker.address, timeout=WAIT_S) as client:
        billing = Billing(sandbox, old, broker, client)
        worker = billing.start_worker("old")
        billing.wait_for_period()
        assert worker.stop() == 0

        # The old broker accepts a pause at an error, and cannot change options.
        billing.pause_at_typo()
        billing.resume()
        worker = billing.start_worker("new", "options")
        billing.wait_for_period()
        assert worker.stop() == 0
        assert ({task.priority for task in billing.tasks()}, "keeps its options" in worker.tail()) == ({150}, True)

        assert broker.stop() == 0
        use_version(broker, None)
        broker.start_ready()
        # An old worker replays the recorded defaults and the note of a pause.
        billing.pause_at_typo()
        billing.resume()
        billing.start_worker("old")
        billing.wait_for_period()
        worker = billing.start_worker("new", "fixed")
        first_shared = len(billing.read_ledger())
        while {version for *_charge, version in billing.read_ledger()[first_shared:]} != {"old", "new"}:
            billing.renew()
        assert billing.log_format() == old.release.formats
        assert worker.stop() == 0

        billing.start_worker("new", "options")
        while {(task.priority, task.attempts_max) for task in billing.tasks()} != {(220, 99)}:
            billing.renew()
        billing.renew()
        assert billing.log_format() >= RUN_OPTIONS_FORMAT
        billing.send(b"false")
        assert {client.wait(id, WAIT_S).result for id in billing.ids} == {b"%d" % billing.period}
    charges = sorted((customer, int(period), cents) for customer, period, cents, _version in billing.read_ledger())
    assert charges == [(customer, period, "1000") for customer in CUSTOMERS for period in range(1, billing.period)]


def test_bulk_retry_leaves_out_old_loops_that_have_been_replaced(sandbox, old):
    broker = sandbox.broker(SETTINGS)
    use_version(broker, old)
    broker.start_ready()
    with Client(broker.address, timeout=WAIT_S) as client:
        billing = Billing(sandbox, old, broker, client)
        worker = billing.start_worker("old", "fatal")
        billing.send(b"true")
        billing.until(lambda: {task.state for task in billing.tasks()} == {"dead"})
        assert worker.stop() == 0
        run("from billing_loops import *; subscription.submit('ana')", broker.address, old.code)
        assert tq("retry", billing.ids[-1], brokers=broker.address).returncode == 0
        assert broker.stop() == 0
        use_version(broker, None)
        broker.start_ready()

        # The filter would end the downgrade window, so no bulk retry is suggested.
        assert "tq retry" not in tq("doctor", brokers=broker.address).stdout
        assert [task.id for task in client.list(state="dead", unique_key="held").tasks] == billing.ids[:1]
        assert billing.log_format() == old.release.formats

        assert client.retry_where(state="dead", unique_key="free").done == len(CUSTOMERS) - 2
        assert billing.log_format() >= KEY_FILTER_FORMAT
        assert "unique key" in tq("retry", billing.ids[0], brokers=broker.address).stderr
        assert len(client.list(state="live", unique_key="held").tasks) == 2
        assert "have the same unique key" in tq("doctor", brokers=broker.address).stdout
