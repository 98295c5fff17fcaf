"""Each documented deploy command works with the role that its page names."""

import re
import sqlite3
from contextlib import closing

import pytest

from tests.integration.cluster.processes import ROOT, TQ_COMMAND, Sandbox, eventually
from tq import Client
from tq.contrib.outbox import outbox

APP = """
import os
from tq import App, sleep

app = App()
calls = app.limit("shop.calls", rate="10/s")

@app.durable_task(queue="shop")
def order() -> None:
    sleep(3600)

for name in os.environ.get("SCHEDULES", "kept").split():
    app.cron("0 2 29 2 *", name=name)(order)
"""
COMMANDS = [
    # The page, the text after which it names the role, the command, and a part of the command's output.
    ("guides/schedules.md", "tq cron sync nightly", "cron sync shop --prune --yes", "obsolete"),
    ("guides/schedules.md", "`tq cron run`", "cron pause kept", "kept"),
    ("durable/deploying.md", "tq replay MODULE", "replay shop", "1"),
    ("operations/web-applications.md", "tq replay MODULE", "replay shop", "1"),
    ("guides/limits.md", "`tq limits set` or", "limits set shop.calls --rate 900/m", "900"),
    ("guides/tasks.md", "tq retry --state dead", "retry --queue shop --state cancelled --yes", "1"),
    ("guides/workers.md", "tq workers drain NAME", "workers drain spare", "spare"),
    ("integrations/outbox.md", "`tq outbox DATABASE` as", "outbox sqlite:///shop.db --once", ""),
    ("operations/deployment.md", "run `tq cluster wait-ready`, and", "cluster wait-ready", ""),
    ("operations/backup.md", "tq backup tq.backup", "backup tq.backup", "backup"),
]
CLUSTER_COMMANDS = ("cluster", "backup")


def run(sandbox, command, environ):
    process = sandbox.process(f"tq-{len(sandbox.processes)}", [*TQ_COMMAND, *command.split()], environ=environ)
    process.start()
    assert process.wait(120) == 0, process.tail()
    return process.tail()


@pytest.fixture(scope="module")
def deployment():
    with Sandbox("tq-roles-") as sandbox:
        node = sandbox.broker()
        node.start_ready()
        (sandbox.folder / "shop.py").write_text(APP)
        environ = {"TQ_BROKERS": node.address}
        run(sandbox, "cron sync shop", environ | {"SCHEDULES": "kept obsolete"})
        run(sandbox, "outbox sqlite:///shop.db --create", environ)
        worker = sandbox.process("worker", [*TQ_COMMAND, "worker", "shop", "--name", "spare"], environ=environ)
        worker.start()
        with Client(node.address) as admin, closing(sqlite3.connect(sandbox.folder / "shop.db")) as database:
            with database, outbox(database):
                admin.submit("relayed", queue="shop")
            admin.cancel(admin.submit("mail", queue="shop").id)
            admin.run_cron("kept")
            eventually("the order is suspended", lambda: list(admin.list_all(state="waiting")), worker)
            yield sandbox, admin, environ


@pytest.mark.parametrize(("page", "text", "command", "output"), COMMANDS)
def test_command_works_with_its_documented_role(deployment, page, text, command, output):
    sandbox, admin, environ = deployment
    _before, after = (ROOT / "docs" / page).read_text(encoding="utf-8").split(text, 1)
    role = re.search(r"`([a-z,]+)`\srole", after)[1]
    queues = [] if command.startswith(CLUSTER_COMMANDS) else ["shop*"]
    key = admin.create_key(f"key-{len(sandbox.processes)}", role, queues=queues).key
    assert output in run(sandbox, command, environ | {"TQ_API_KEY": key})
    if command.startswith("outbox"):
        assert len(admin.list(type="relayed").tasks) == 1
