"""Writes that an outbox cannot store."""

import asyncio
import sqlite3
from contextlib import closing
from types import SimpleNamespace

import pytest

from tq import App, Client, InvalidState
from tq.client.operations.outbox import IMMEDIATE_WRITES, use_outbox
from tq.contrib.outbox import outbox
from tq.testing import memory_broker

app = App()
paid = app.promise("paid", bool)


@pytest.mark.parametrize(
    "write",
    [
        lambda id: paid.complete("inside", True),
        lambda id: app.handle(id).cancel(),
        lambda id: asyncio.run(app.handle(id).acancel()),
        lambda id: app.client.update(id, delay=60),
        lambda id: app.client.remove_cron("nightly"),
    ],
)
def test_explicit_block_rejects_each_write(write) -> None:
    with memory_broker() as broker, closing(sqlite3.connect(":memory:")) as database:
        broker.use(app)
        id = broker.client.submit("echo").id
        with outbox(database), pytest.raises(InvalidState):
            write(id)
        assert [task.state for task in broker.client.list().tasks] == ["pending"]


def test_frameworks_outbox_lets_each_write_take_effect_with_one_warning(caplog: pytest.LogCaptureFixture) -> None:
    with memory_broker() as broker:
        broker.use(app)
        id = broker.client.submit("echo").id
        paid.complete("outside", True)
        with use_outbox(SimpleNamespace()):
            assert paid.complete("inside", True)
            asyncio.run(app.handle(id).acancel())
            assert broker.client.get(id).state == "cancelled"
            with app.use(SimpleNamespace(purge=broker.client.purge)):  # This makes a coroutine use a thread.
                asyncio.run(app.acall(Client.purge, id))
    warned = [record.args for record in caplog.records if record.name == "tq.client.outbox"]
    assert warned == [("complete",), ("cancel",), ("purge",)]


def test_listed_writes_are_client_methods() -> None:
    assert {getattr(Client, name).__name__ for name in IMMEDIATE_WRITES} == IMMEDIATE_WRITES
