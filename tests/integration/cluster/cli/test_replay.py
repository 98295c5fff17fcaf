"""``tq replay`` against a real broker."""

import json
from pathlib import Path

import pytest

from tests.integration.cluster.processes import Broker, Sandbox, eventually, tq
from tq import Client, Retry

SOURCE = """
import os
from tq import App, sleep, step

app = App()

@app.task(name=os.environ.get("UNDO_NAME", "delete"))
def delete(password: str) -> None: ...

@step(undo=delete)
def create(password: str) -> None: ...

@step
def charge(cents: str) -> None:
    raise TimeoutError

@app.durable_task(name="sell")
def sell() -> None:
    charge(os.environ.get("CENTS", "500"))

@app.durable_task(name="provision", wait_for_cleanup=False)
def provision(fails: bool) -> None:
    create("secret")
    assert not fails
    sleep(3600)
"""


def test_renamed_compensations_and_changed_failed_steps_are_reported(sandbox: Sandbox) -> None:
    folder, broker = sandbox.folder, sandbox.broker()
    (folder / "hosting.py").write_text(SOURCE)
    broker.start_ready()
    worker = sandbox.worker(broker, "hosting", path=[folder])
    worker.start()
    with Client(broker.address) as client:
        payloads = (b'{"fails": false}', b'{"fails": true}')
        ids = [
            client.submit("provision", payload, content_type="application/json", retry=Retry(max_attempts=1)).id
            for payload in payloads
        ]
        eventually("both tasks have run", lambda: [client.get(id).state for id in ids] == ["waiting", "dead"], worker)
        sale = client.submit("sell", b"{}", content_type="application/json", retry=Retry(backoff_base=3600, cap=3600))
        eventually("the charge has failed", lambda: client.get(sale.id).error is not None, worker)

    changed = tq("replay", "hosting", "--export", "saved", brokers=broker.address, cwd=folder, CENTS="600")
    assert changed.returncode == 1, changed
    assert f"{sale.id} sell diverges" in changed.stdout
    saved = json.loads((folder / "saved" / f"{ids[0]}.json").read_text())
    assert [(type_, payload) for type_, *_, payload in saved["undos"]] == [("delete", None)]

    renamed = tq("replay", "hosting", "--output", "json", brokers=broker.address, cwd=folder, UNDO_NAME="remove")
    assert renamed.returncode == 1, renamed
    assert json.loads(renamed.stdout)["notes"] == []
    assert [(task["id"], task["status"]) for task in json.loads(renamed.stdout)["tasks"]] == [
        (id, "fails") for id in ids
    ]


@pytest.mark.parametrize(
    ("command", "is_rejected"),
    [
        ("replay own TQ_BROKERS", True),
        ("replay own --brokers", False),
        ("cron sync own TQ_BROKERS", True),
        ("submit --app own --type job TQ_BROKERS", True),
    ],
)
def test_app_with_its_own_brokers_is_not_ignored(
    shared_broker: Broker, tmp_path: Path, command: str, is_rejected: bool
) -> None:
    *arguments, last = command.split()
    own = "127.0.0.1:1"  # Each case fails if it connects to this closed port.
    (tmp_path / "own.py").write_text(f"import tq\napp = tq.App({own!r})\n@app.task(name='job')\ndef job(): ...")
    arguments += [last, shared_broker.address] if last == "--brokers" else []
    done = tq(*arguments, brokers=shared_broker.address if last == "TQ_BROKERS" else "", cwd=tmp_path)
    assert (done.returncode, own in done.stderr) == (is_rejected, is_rejected), done
