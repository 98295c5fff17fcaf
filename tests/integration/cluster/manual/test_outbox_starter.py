"""The starter task of the outbox guide."""

from tests.integration.cluster.pages import Reader, blocks
from tests.integration.cluster.processes import ROOT, Sandbox

PROGRAM = """
import sqlite3
from contextlib import closing

from renewals import app, charge, start_renewals

from tq.contrib.outbox import Relay, outbox, statements
from tq.testing import memory_broker

with closing(sqlite3.connect("shop.db")) as connection, memory_broker() as broker:
    connection.executescript(";".join(statements("sqlite")))
    broker.use(app)
    with connection, outbox(connection):
        connection.execute("BEGIN")
        renewals = start_renewals.submit(list(range(30)))
        order = charge.submit(99)
    assert Relay("sqlite:///shop.db", app).send() == 2
    broker.worker(app, concurrency=1)
    assert renewals.result() == [f"sent: order {number} is paid" for number in range(30)]
    assert order.status().ended_at <= min(task.ended_at for task in broker.client.list_all(type=charge.name))
"""


def test_starter_takes_one_row_and_runs_every_chain(sandbox: Sandbox) -> None:
    reader = Reader(sandbox)
    for block in blocks(ROOT / "docs/integrations/outbox.md"):
        if block[1].startswith(("# orders.py", "# renewals.py")):
            reader.read(block)
    reader.read(("python", PROGRAM))
    reader.close()
