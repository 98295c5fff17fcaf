"""An upgrade from 0.14.0 never repeats the calls of a returned workflow."""

import json

import pytest

from tests.integration.cluster.processes import eventually
from tests.integration.upgrade import released
from tests.integration.upgrade.versions import HERE, SETTINGS, WAIT_S, read_formats, use_version
from tq import Client

from_0_14 = pytest.mark.parametrize("old", [released.FOURTEENTH], ids=lambda release: release.commit, indirect=True)
RECIPIENTS = list(range(10))


def submit(client, name):
    return client.submit(name, b"{}", content_type="application/json").id


@from_0_14
def test_task_is_postponed_until_its_plan_can_switch_the_log_format(sandbox, old):
    broker = sandbox.broker(SETTINGS)
    use_version(broker, old)
    broker.start_ready()
    worker = sandbox.worker(broker.address, "mailing", path=[HERE])
    worker.start()
    with Client(broker.address, timeout=WAIT_S) as client:
        ids = [submit(client, name) for name in ("plain", "durable")]
        eventually("they are postponed", lambda: client.states(ids) == ["scheduled"] * 2, worker, WAIT_S)
        assert ([client.get(id).attempt for id in ids], client.list(queue="mail").tasks) == ([0, 0], [])
        broker.kill()
        use_version(broker, None)
        broker.start_ready()
        assert read_formats(client) == {13}
        for id in ids:
            client.update(id, delay=0)
            assert json.loads(client.wait(id, WAIT_S).result) == RECIPIENTS
        assert read_formats(client) == {14}


@from_0_14
def test_half_submitted_workflow_is_finished_or_refused(sandbox, old):
    """A durable task has the same IDs in both releases. A plain task's calls cannot be matched."""
    broker = sandbox.broker(SETTINGS)
    use_version(broker, old)
    broker.start_ready()
    with Client(broker.address, timeout=WAIT_S) as client:
        ids = {}
        for name in ("plain", "durable"):
            ids[name] = client.submit(name, b"{}", content_type="application/json", queue=name).id
            worker = sandbox.worker(broker.address, "mailing", "--queues", name, path=[old.code, HERE])
            worker.environ["CRASH"] = "1"
            worker.start()
            worker.wait(WAIT_S)
        assert len(client.list(queue="mail").tasks) == 12
        broker.kill()
        use_version(broker, None)
        broker.start_ready()
        sandbox.worker(broker.address, "mailing", "--queues", "plain,durable,mail", path=[HERE]).start()
        assert json.loads(client.wait(ids["durable"], WAIT_S).result) == RECIPIENTS
        refused = client.wait(ids["plain"], WAIT_S)
        assert (refused.state, "0.14.0" in refused.error[1]) == ("dead", True)
        assert len(client.list(queue="mail").tasks) == 6 + len(RECIPIENTS)
