"""If tq is replaced on disk while a worker is running, its tasks in child processes run or are postponed."""

import json
import shutil

import pytest

from tests.integration.cluster.processes import ROOT, eventually
from tests.integration.upgrade import process_app
from tests.integration.upgrade.versions import SETTINGS, WAIT_S, run, use_version
from tq import Client


def read_pipe_version(code):
    return run("from tq.worker.executors.pipe_protocol import PIPE_VERSION; print(PIPE_VERSION)", "unused", code)


@pytest.fixture(params=["previous release", "another pipe version"])
def other(request, tmp_path):
    """The directory of the tq that replaces the current one, or that it replaces."""
    if request.param == "previous release":
        return request.getfixturevalue("previous").code
    package = shutil.copytree(ROOT / "tq", tmp_path / "other" / "tq")
    with (package / "worker" / "executors" / "pipe_protocol.py").open("a") as file:
        file.write('PIPE_VERSION = "other"\n')
    return package.parent


def test_task_waits_for_a_restart_if_its_child_process_has_another_protocol(sandbox, other, tmp_path):
    is_compatible = read_pipe_version(other) == read_pipe_version(ROOT)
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
        for name, before, after in [("upgrade", other, ROOT), ("downgrade", ROOT, other), ("same", ROOT, ROOT)]:
            install(before)
            worker = sandbox.worker(broker, "process_app", name=name, path=[directory])
            worker.start()
            eventually("the worker is ready", lambda: client.workers() and client.limits(), worker, WAIT_S)
            install(after)
            id = client.submit("report", b"{}", content_type="application/json").id
            if before != after and not is_compatible:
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
