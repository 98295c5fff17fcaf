"""Workers of 0.7.0 and of the current code replay each other's error records."""

import shutil

import pytest

from tests.integration.cluster.processes import eventually
from tests.integration.upgrade import released
from tests.integration.upgrade.caught_errors import ERRORS, LEDGER, app, approved
from tests.integration.upgrade.versions import HERE, NO_WEB_UI, SETTINGS, WAIT_S
from tq import Client

# A plain task of 0.7.0 repeats this step even without an upgrade, because the error's copy has another text.
REPEATED_BY_OLD = {("plain", "container"), ("plain", "containers"), ("plain", "generated")}


@pytest.mark.timeout(180)
@pytest.mark.parametrize("old", [released.SEVENTH], ids=lambda release: release.commit, indirect=True)
@pytest.mark.parametrize(("writer", "replayer"), [("old", "old"), ("old", "new"), ("new", "old")])
def test_mixed_versions_cause_no_repeated_step(sandbox, old, writer, replayer):
    shutil.copy(HERE / "caught_errors.py", sandbox.folder)
    broker = sandbox.broker(SETTINGS | NO_WEB_UI)
    broker.start_ready()

    def run_worker(version, goal, is_reached):
        path = [*([old.code] if version == "old" else []), sandbox.folder]
        worker = sandbox.worker(broker, "caught_errors", environ={"PYTHONPATH": ":".join(map(str, path))})
        worker.start()
        eventually(goal, lambda: all(is_reached(handle.status()) for handle in handles.values()), worker, WAIT_S)
        assert worker.stop() == 0, worker.tail()

    def is_settled(task):
        if task.reason == "diverged":
            paused.add(task.id)
        return task.state == "completed" or task.id in paused

    paused = set()
    with Client(broker.address) as client, app.use(client):
        handles = {(kind, error): app.tasks[kind].submit(error) for kind in ("durable", "plain") for error in ERRORS}
        run_worker(writer, "the tasks are suspended", lambda task: task.reason == "asleep")
        approved.complete("k", True)
        run_worker(replayer, "the tasks have completed or paused", is_settled)
        if paused:
            assert (writer, replayer) == ("new", "old")
            run_worker("new", "the paused tasks have completed", lambda task: task.state == "completed")
    lines = [line.split() for line in (sandbox.folder / LEDGER).read_text().splitlines()]
    effects = {case: [effect for id, effect in lines if id == handle.id] for case, handle in handles.items()}
    assert effects == {case: ["fetch", "report"] + ["report"] * (case in REPEATED_BY_OLD) for case in handles}
