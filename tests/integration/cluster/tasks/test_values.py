"""Stored values in each executor, read through Python, the CLI and HTTP while the worker and the broker are killed."""

import json

from tests.integration.cluster.http import start_web_server
from tests.integration.cluster.processes import ROOT, SHORT_LEASES, tq
from tests.integration.cluster.tasks.value_tasks import TASKS, app, count, go, stage
from tq import Client

MODULE = "tests.integration.cluster.tasks.value_tasks"


def test_values_are_readable_without_a_worker_and_are_not_published_again(sandbox):
    broker = sandbox.broker(SHORT_LEASES)
    broker.start_ready()
    first, second = (sandbox.worker(broker, MODULE, name=name, path=[ROOT]) for name in ("first", "second"))
    first.start()
    web = start_web_server(sandbox, broker)
    with Client(broker.address) as client, app.use(client):
        handles = [task.submit() for task in TASKS]
        watches = [iter(stage.watch(handle)) for handle in handles]
        assert all("waiting" in watch for watch in watches)
        first.kill()
        broker.kill()
        broker.start_ready()
        before = [client.task_values(handle.id) for handle in handles]
        assert [count.get(handle) for handle in handles] == [999] * len(TASKS)

        id = handles[0].id
        status = tq("status", id, "--output", "json", brokers=broker.address)
        assert json.loads(status.stdout)["values"] == {"stage": "waiting", "count": 999}
        document = web.request("GET", f"/tasks/{id}/values").json
        assert (document["version"], document["values"]["stage"]["data"]) == (before[0].version, "waiting")

        second.start()
        for handle in handles:
            go.send(handle, None)
        assert [list(watch) for watch in watches] == [["done"]] * len(TASKS)
        for handle, seen in zip(handles, before, strict=True):
            assert client.task_values(handle.id).values["count"] == seen.values["count"]
        document = web.request("GET", f"/tasks/{id}/values?after={before[0].version}&wait=30").json
        assert (document["state"], document["values"]["stage"]["data"]) == ("completed", "done")
        assert tq("values", id, "--watch", brokers=broker.address).stdout == "stage\tdone\ncount\t999\n"
