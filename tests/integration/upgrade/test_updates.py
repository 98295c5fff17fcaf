"""Updating a task needs every broker to be upgraded, but no worker."""

import pytest

from tests.integration.cluster.processes import eventually
from tests.integration.upgrade import released
from tests.integration.upgrade.versions import SETTINGS, WAIT_S, use_version
from tq import Client
from tq.errors import Unsupported

TASKS = "import tq\napp = tq.App()\n@app.task(name='remind')\ndef remind(): pass\n"


@pytest.mark.parametrize("old", [released.TENTH], ids=lambda release: release.commit, indirect=True)
def test_update_works_once_the_last_broker_is_upgraded(sandbox, old, tmp_path):
    nodes = sandbox.brokers(3, SETTINGS)
    for node in nodes:
        use_version(node, old)
        node.start()
    addresses = ",".join(node.address for node in nodes)
    with Client(addresses, timeout=WAIT_S) as client:
        id = client.submit("remind", b"{}", content_type="application/json", delay=3_600).id

        def try_update():
            try:
                return client.update(id, delay=0, priority=9)
            except Unsupported:
                return None

        for node in nodes:
            assert try_update() is None
            node.stop()
            use_version(node, None)
            node.start_ready()
        eventually("the update is accepted", try_update, nodes[0], WAIT_S)
        (tmp_path / "reminders.py").write_text(TASKS)
        sandbox.worker(addresses, "reminders", name="old", path=[old.code, tmp_path]).start()
        task = client.wait(id, WAIT_S)
        assert (task.state, task.priority) == ("completed", 9)
