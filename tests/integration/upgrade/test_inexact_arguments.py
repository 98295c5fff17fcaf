"""Lossless conversions leave the keys of calls as 0.6.0 records them."""

import shutil
from pathlib import Path

import pytest

from tests.integration.cluster.processes import eventually
from tests.integration.upgrade import released
from tests.integration.upgrade.inexact_arguments import CALL_COUNT, LEDGER
from tests.integration.upgrade.versions import NO_WEB_UI, SETTINGS
from tq import App

WAIT_S = 60


@pytest.mark.parametrize("old", [released.SIXTH], ids=lambda release: release.commit, indirect=True)
@pytest.mark.parametrize(("writer", "replayer"), [("old", "new"), ("new", "old")])
def test_replay_repeats_no_call(sandbox, old, writer, replayer):
    shutil.copy(Path(__file__).with_name("inexact_arguments.py"), sandbox.folder)
    broker = sandbox.broker(SETTINGS | NO_WEB_UI)
    broker.start_ready()

    def start_worker(version):
        path = [*([old.code] if version == "old" else []), sandbox.folder]
        worker = sandbox.worker(broker, "inexact_arguments", environ={"PYTHONPATH": ":".join(map(str, path))})
        worker.start()
        return worker

    app = App(broker.address)
    with app.client as client:
        worker = start_worker(writer)
        id = client.submit("sell", b"{}").id
        eventually("the task waits", lambda: "approved" in [s.name for s in client.steps(id).steps], worker, WAIT_S)
        assert worker.stop() == 0, worker.tail()
        worker = start_worker(replayer)
        app.promise("approved", bool).complete("k", True)
        assert client.wait(id, WAIT_S).state == "completed"
    assert worker.stop() == 0, worker.tail()
    assert len((sandbox.folder / LEDGER).read_text().split()) == CALL_COUNT
