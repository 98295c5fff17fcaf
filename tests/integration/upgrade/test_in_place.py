"""If tq is replaced on disk while a worker is running, the worker postpones the tasks of child processes."""

import json
import shutil

import pytest

from tests.integration.cluster.processes import ROOT, eventually
from tests.integration.upgrade import process_app, released
from tests.integration.upgrade.versions import SETTINGS, WAIT_S, use_version
from tq import Client


@pytest.mark.parametrize("old", [released.PREVIOUS], ids=lambda release: release.commit, indirect=True)
def test_task_waits_for_a_restart_instead_of_a_child_of_another_release(sandbox, old, tmp_path):
    broker = sandbox.broker(SETTINGS)
    use_version(broker, None)
    broker.start_ready()
    directory = tmp_path / "installed"
    directory.mkdir()
    shutil.copy(process_app.__file__, directory)

    def install(code):
        (directory / "tq").unlink(missing_ok=True)
        (directory / "tq").symlink_to(code / "tq")

    with Client(broker.address) as client:
        for name, before, after in [("upgrade", old.code, ROOT), ("downgrade", ROOT, old.code), ("same", ROOT, ROOT)]:
            install(before)
            worker = sandbox.worker(broker, "process_app", name=name, path=[directory])
            worker.start()
            eventually("the worker is ready", lambda: client.workers() and client.limits(), worker, WAIT_S)
            install(after)
            id = client.submit("report", b"{}", content_type="application/json").id
            if before != after:
                eventually("the task is postponed", lambda id=id: client.get(id).state == "scheduled", worker, WAIT_S)
                assert "Restart the worker" in worker.log.read_text()
                assert worker.stop(WAIT_S) == 0, worker.tail()
                worker.start()
            task = client.wait(id, timeout=WAIT_S)
            assert (json.loads(task.result), task.attempt) == ([1_500_000, str((after / "tq").resolve())], 1)
            if before != after:
                assert worker.stop(WAIT_S) == 0, worker.tail()
                eventually("the worker has left", lambda: not client.workers(), broker, WAIT_S)

        id = client.submit("wait", b"{}", content_type="application/json").id
        eventually("the task is snoozed", lambda: client.get(id).state == "scheduled", worker, WAIT_S)
        assert client.explain(id).facts["snooze_error"] == "OSError: not ready"
