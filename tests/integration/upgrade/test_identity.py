"""Calls that matched in 0.4.0 still match while old and new workers and clients share a cluster on its log format."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.cluster.processes import eventually
from tests.integration.upgrade import released
from tests.integration.upgrade.identified_orders import EFFECTS, LEDGER
from tests.integration.upgrade.versions import SETTINGS, use_version
from tq import Client

WAIT_S = 60
pytestmark = pytest.mark.parametrize("old", [released.FOURTH], ids=lambda release: release.commit, indirect=True)


class Deployment:
    """Runs ``identified_orders.py`` as "old" (0.4.0), "new", or "changed" (new, with another default field)."""

    def __init__(self, sandbox, old):
        self.sandbox, self.old = sandbox, old
        shutil.copy(Path(__file__).with_name("identified_orders.py"), sandbox.folder)
        self.broker = sandbox.broker(SETTINGS)
        use_version(self.broker, old)
        self.broker.start_ready()

    def upgrade_broker(self):
        self.broker.kill()
        use_version(self.broker, None)
        self.broker.start_ready()

    def environ(self, version):
        path = [*([self.old.code] if version == "old" else []), self.sandbox.folder]
        has_note = "1" if version == "changed" else ""
        return {"PYTHONPATH": ":".join(map(str, path)), "TQ_BROKERS": self.broker.address, "HAS_NOTE": has_note}

    def start_worker(self, version):
        worker = self.sandbox.worker(self.broker, "identified_orders", environ=self.environ(version))
        worker.start()
        return worker

    def run(self, version, statement):
        argv = [sys.executable, "-P", "-c", f"from identified_orders import *\n{statement}"]
        process = subprocess.run(argv, env=self.environ(version), capture_output=True, text=True, timeout=WAIT_S)
        assert process.returncode == 0, process.stderr
        return process.stdout.split()


@pytest.mark.parametrize(("writer", "replayer"), [("old", "new"), ("new", "old"), ("old", "changed")])
def test_replay_repeats_no_call(sandbox, old, writer, replayer):
    deployment = Deployment(sandbox, old)
    names = ["sell", "plain", "randomized", *(["exact"] if replayer != "changed" else [])]
    worker = deployment.start_worker(writer)
    ids = deployment.run(writer, f"for name in {names}: print(app.tasks[name].submit().id)")
    with Client(deployment.broker.address) as client:

        def all_wait_for_approval():
            return all("approved" in [step.name for step in client.steps(id).steps] for id in ids)

        eventually("the tasks wait for the approval", all_wait_for_approval, worker, WAIT_S)
        assert worker.stop() == 0, worker.tail()
    deployment.upgrade_broker()
    worker = deployment.start_worker(replayer)
    deployment.run(replayer, "approved.complete('k', True)")
    with Client(deployment.broker.address) as client:
        tasks = [client.wait(task.id, WAIT_S) for task in [*map(client.get, ids), *client.list_all()]]
        assert {task.state for task in tasks} == {"completed"}
        assert not [task for task in client.list_all() if task.state != "completed"]
    assert worker.stop() == 0, worker.tail()
    expected = [effect for effect in EFFECTS if effect != "exact" or "exact" in names]
    assert sorted((sandbox.folder / LEDGER).read_text().split()) == expected


def test_old_and_new_clients_share_idempotency_keys(sandbox, old):
    deployment = Deployment(sandbox, old)

    def submit(version, key, *names):
        call = f"app.tasks[name].options(idempotency_key={key!r} + name).submit(Order(1, 'a'))"
        return deployment.run(version, f"for name in {names}: print({call}.id)")

    repeatable = ("ship", "ship_zipped")
    ids = submit("old", "first", *repeatable, "ship_randomized")
    assert submit("changed", "first", *repeatable, "ship_randomized") == ids
    deployment.upgrade_broker()
    assert submit("new", "first", *repeatable, "ship_randomized") == ids
    assert submit("new", "second", *repeatable) == submit("old", "second", *repeatable)
