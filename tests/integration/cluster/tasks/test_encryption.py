"""The documented encrypting codec survives a key rotation, and the brokers can read only what its page lists."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

from tests.integration.cluster.pages import blocks
from tests.integration.cluster.processes import ROOT, eventually
from tq import Client
from tq.devserver.processes import TQ_COMMAND

APP = Path(__file__).with_name("encrypted_app.py")
WAIT_S = 60


def test_brokers_store_no_encrypted_value_as_plaintext(sandbox):
    (recipe,) = [
        text for _language, text in blocks(ROOT / "docs/operations/encryption.md") if text.startswith("# encrypted.py")
    ]
    (sandbox.folder / "encrypted.py").write_text(recipe)
    shutil.copy(APP, sandbox.folder)
    broker = sandbox.broker()
    broker.start_ready()

    def run(keys, expression):
        environ = {"PYTHONPATH": str(sandbox.folder), "TQ_BROKERS": broker.address, "KEYS": keys}
        argv = [sys.executable, "-c", f"from encrypted_app import *; print(*{expression})"]
        return subprocess.run(argv, env=environ, stdout=subprocess.PIPE, text=True, check=True).stdout.split()

    def start_worker(keys):
        worker = sandbox.worker(broker, "encrypted_app", path=[sandbox.folder], environ={"KEYS": keys})
        worker.start()
        return worker

    worker = start_worker("1")
    order, keyed = run("1", "start()")
    with Client(broker.address) as client:

        def is_waiting():
            return "readable-promise-name" in [step.name for step in client.steps(order).steps]

        eventually("the order waits for its approval", is_waiting, worker, WAIT_S)
        assert worker.stop() == 0, worker.tail()
        worker = start_worker("21")
        complete = "approval.complete('readable-promise-key', 'hidden-promise-value')"
        assert run("21", f"[*submit_with_keys(), {complete}, {complete}]") == [keyed, "True", "False"]
        eventually(
            "the compensation has run",
            lambda: client.list(type="encrypted_app.release", state="completed").tasks,
            worker,
            WAIT_S,
        )
        assert "compensate" in client.get(order).error
        assert len(client.list(type="readable-task-type").tasks) == 7
    assert len((sandbox.folder / "reserved").read_text().split()) == 1
    backup = sandbox.folder / "backup"
    subprocess.run([*TQ_COMMAND, "backup", str(backup), "--brokers", broker.address], check=True, timeout=WAIT_S)
    assert (worker.stop(), broker.stop()) == (0, 0)

    readable = set(re.findall(rb"readable-[a-z-]+", APP.read_bytes())) - {b"readable-"}
    readable |= {b"readable-%s-key" % name for name in (b"idempotency", b"order", b"concurrency", b"rate", b"fair")}
    # A checkpoint is deleted when its task finishes, so only the log still has it.
    for paths, deleted in ((broker.data.rglob("*"), set()), ([backup], {b"readable-checkpoint"})):
        stored = b"".join(path.read_bytes() for path in paths if path.is_file())
        assert re.findall(rb"hidden-[a-z-]+", stored) == []
        assert {marker for marker in readable if marker not in stored} == deleted
