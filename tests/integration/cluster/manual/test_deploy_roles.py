"""Each documented deploy command works with the role that the security page lists for it."""

import re
import sqlite3
from contextlib import closing

import pytest

from tests.integration.cluster.processes import ROOT, TQ_COMMAND, Sandbox, eventually
from tests.support.outbox import begin_outbox
from tq import Client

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
    # The command as the table of roles has it, a complete command, and a part of its output.
    ("tq cron sync", "cron sync shop", ""),
    ("tq cron sync --prune", "cron sync shop --prune --yes", "obsolete"),
    ("tq cron pause", "cron pause kept", "kept"),
    ("tq replay", "replay shop", "1"),
    ("tq limits set", "limits set shop.calls --rate 900/m", "900"),
    ("tq retry", "retry --queue shop --state cancelled --yes", "1"),
    ("tq workers drain", "workers drain spare", "spare"),
    ("tq outbox", "outbox sqlite:///shop.db --once", ""),
    ("tq cluster wait-ready", "cluster wait-ready", ""),
    ("tq backup", "backup tq.backup", "backup"),
]
CLUSTER_COMMANDS = ("cluster", "backup")


def listed_role(command):
    page = (ROOT / "docs" / "operations" / "security.md").read_text(encoding="utf-8")
    (role,) = re.findall(rf"^\| `([a-z,]+)` \|.*`{command}`", page, re.MULTILINE)
    return role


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
            with database, begin_outbox(database):
                admin.submit("relayed", queue="shop")
            admin.cancel(admin.submit("mail", queue="shop").id)
            admin.run_cron("kept")
            eventually("the order is suspended", lambda: list(admin.list_all(state="waiting")), worker)
            yield sandbox, admin, environ


@pytest.mark.parametrize(("listed", "command", "output"), COMMANDS)
def test_command_works_with_its_documented_role(deployment, listed, command, output):
    sandbox, admin, environ = deployment
    role = listed_role(listed)
    queues = [] if command.startswith(CLUSTER_COMMANDS) else ["shop*"]
    key = admin.create_key(f"key-{len(sandbox.processes)}", role, queues=queues).key
    assert output in run(sandbox, command, environ | {"TQ_API_KEY": key})
    if command.startswith("outbox"):
        assert len(admin.list(type="relayed").tasks) == 1
