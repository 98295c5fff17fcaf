"""``app.async_client`` works in a worker's tasks as it does with a test broker."""

from tests.integration.cluster.processes import ROOT, Sandbox
from tests.integration.cluster.tasks import async_client_tasks as tasks
from tq import Client


def test_async_client_works_in_every_kind_of_task(sandbox: Sandbox) -> None:
    broker = sandbox.broker()
    broker.start_ready()
    sandbox.worker(broker, tasks.__name__, path=[ROOT]).start()
    with Client(broker.address) as client, tasks.app.use(client):
        handles = {name: task.submit() for name, task in tasks.app.tasks.items()}
        assert {name: handle.result(120) for name, handle in handles.items()} == dict.fromkeys(handles, "cancelled")
