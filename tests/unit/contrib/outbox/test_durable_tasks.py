"""The rows of a durable task are delivered even if that task has failed since it committed them."""

import sqlite3
from contextlib import closing

import pytest

from tests.support.outbox import begin_outbox
from tests.unit.contrib.outbox.fixtures import connection, rows, url
from tq import App, Fatal, group
from tq.contrib.outbox import Relay
from tq.testing import memory_broker

__all__ = ["connection", "url"]


@pytest.mark.parametrize("wait_for_cleanup", [False, True])
def test_rows_of_a_failed_task_are_delivered_in_order(
    url: str, connection: sqlite3.Connection, wait_for_cleanup: bool
) -> None:
    app, notes = App(), []

    @app.task(name="note", order_key="k")
    async def note(text: str) -> None:
        notes.append(text)

    @app.durable_task(name="order", wait_for_cleanup=wait_for_cleanup)
    def order() -> None:
        with closing(sqlite3.connect(url.removeprefix("sqlite:///"))) as own, own, begin_outbox(own):
            note.submit("single")
            group([note.task("member")]).submit()
        raise Fatal("declined")

    with memory_broker() as broker:
        broker.run(app)
        handle = order.submit()
        broker.advance(1)
        assert handle.status().state == "dead"
        with connection, begin_outbox(connection):
            note.submit("unrelated")
        Relay(url, app).send()
        broker.advance(1)
    assert (notes, rows(connection)) == (["single", "member", "unrelated"], 0)
