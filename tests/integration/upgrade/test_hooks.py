"""Completion hooks with a low-level worker that declares nothing, and after a restore."""

import shutil

import pytest

from tests.integration.cluster.processes import ROOT, eventually, tq
from tests.integration.cluster.replication.node_files import config_of
from tests.integration.upgrade import hooked_echo
from tests.integration.upgrade.versions import SETTINGS, WAIT_S, use_version
from tq import Client


@pytest.mark.release
def test_hook_watches_the_tasks_of_other_workers_and_survives_a_restore(sandbox):
    broker = sandbox.broker(SETTINGS)
    use_version(broker, None)
    broker.start_ready()
    hook_worker = sandbox.worker(broker, hooked_echo.__name__, "--queues", "hooks", name="hooks", path=[ROOT])
    hook_worker.start()
    with Client(broker.address) as client:
        eventually("the hook is declared", lambda: bool(client.hooks()), hook_worker, WAIT_S)
        assert hook_worker.stop() == 0
        # This worker serves the task without declaring the hook, which must not remove it.
        session = client.register_worker(["echo"], ["default"])
        client.submit("echo", b"after")
        [grant] = session.claim(1, wait=10)
        session.complete(grant, b"after")
        backup = str(sandbox.folder / "tq.backup")
        assert tq("backup", backup, brokers=broker.address).returncode == 0
    broker.kill()
    shutil.rmtree(broker.data)
    restored = tq("restore", backup, "--config", str(config_of(broker)))
    assert restored.returncode == 0, restored.stderr
    broker.start_ready()
    with Client(broker.address) as client:
        assert [hook.queue for hook in client.hooks()] == ["default", "hooks"]
        hook_worker.start()
        eventually("the hook is submitted", lambda: bool(client.list(queue="hooks").tasks), broker, WAIT_S)
        [hook] = client.list(queue="hooks").tasks
        assert client.wait(hook.id, timeout=WAIT_S).result == b"completed after after"
