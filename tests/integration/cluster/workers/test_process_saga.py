"""A saga whose step is still running in a child process after its timeout."""

import threading

import pytest

from tests.integration.cluster.processes import ROOT
from tq import App, Client, Retry, step

LEASE_S = 6

app = App()


@app.task(name="delete")
def delete() -> None: ...


@step(undo=delete, timeout=0.05)
def create() -> None:
    threading.Event().wait()


@app.durable_task(name="onboard", wait_for_cleanup=True, executor="process", retry=Retry(max_attempts=1))
def onboard() -> None:
    create()


@pytest.mark.release
def test_timeout_of_a_step_delays_its_compensation(sandbox):
    broker = sandbox.broker({"leases": {"lease_ms": LEASE_S * 1000, "heartbeat_ms": 1000}})
    broker.start_ready()
    sandbox.worker(broker, __name__, path=[ROOT]).start()
    with Client(broker.address) as client, app.use(client):
        task = client.wait(onboard.submit().id, 60)
        facts = client.explain(task.id).facts
    # The wait can begin shortly before the cleanup does.
    assert facts["ended_at"] - facts["cleanup_started_at"] > LEASE_S / 2
