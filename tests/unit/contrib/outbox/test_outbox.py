"""The outbox on SQLite, with an in-memory broker."""

import sqlite3
import threading
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy
import trio
from sqlalchemy.orm import Session

from tests.support.outbox import begin_outbox
from tests.unit.contrib.outbox.fixtures import app, arguments, broker, connection, double, rows, url
from tq import Client, Fatal, InvalidRequest, group
from tq.contrib.outbox import Relay, admin, outbox, statements
from tq.contrib.outbox.tables import open_database, redact_url
from tq.errors import ConfigError
from tq.testing import MemoryBroker

__all__ = ["broker", "connection", "url"]


@app.task
def total(numbers: list[int]) -> int:
    return sum(numbers)


# ---- writing -------------------------------------------------------------------------------------------


def test_submission_becomes_a_row(url: str, connection: sqlite3.Connection, broker: MemoryBroker) -> None:
    with begin_outbox(connection):
        handle = double.submit(1)
        double.submit_many([(2,), (3,)])
        broker.client.submit("echo", b"hello")
    assert arguments(broker) == []
    connection.commit()
    with begin_outbox(connection):
        double.submit(4)
    connection.rollback()
    assert Relay(url, app).send() == 4
    assert arguments(broker) == [b'{"number":1}', b'{"number":2}', b'{"number":3}', b"hello"]
    assert rows(connection) == 0
    broker.worker(app)
    assert handle.result(timeout=60) == 2


def test_workflow_becomes_a_row(url: str, connection: sqlite3.Connection, broker: MemoryBroker) -> None:
    with begin_outbox(connection):
        handle = group(double.task(number) for number in range(1_100)).then(total).then(double).submit()
        other = double.task(1).then(double).submit()
    connection.commit()
    Relay(url, app).send()
    broker.worker(app)
    assert other.result(timeout=60) == 4
    assert handle.result(timeout=600) == 4 * sum(range(1_100))


def test_workflow_of_one_row_is_cancelled_as_a_whole(
    url: str, connection: sqlite3.Connection, broker: MemoryBroker
) -> None:
    with begin_outbox(connection):
        id = group(double.task(number) for number in range(3)).then(total).then(double).submit().id
    connection.commit()
    Relay(url, app).send()
    workflow = app.workflow(id)
    workflow.cancel()
    assert {task.state for task in broker.client.list_all()} == {"cancelled"}
    broker.client.retry_workflow(id)
    broker.worker(app)
    assert workflow.result(timeout=60) == 12


@app.task
def check(number: int) -> int:
    if number < 0:
        raise Fatal("negative")
    return number


@pytest.mark.parametrize(("failed", "expected"), [("skip", ["int"]), ("keep", ["int", "RemoteError"])])
@pytest.mark.parametrize(
    "extend",
    [
        lambda members: members,
        lambda members: double.task(1).then(members),
        lambda members: members.on_failure(double, 1),
        lambda members: group([double.task(1)], failed="skip").then(members),
    ],
    ids=["alone", "after a task", "with an error handler", "after a group"],
)
def test_final_group_keeps_its_policy(
    url: str, connection: sqlite3.Connection, broker: MemoryBroker, failed: Any, expected: list[str], extend: Any
) -> None:
    with begin_outbox(connection):
        id = extend(group([check.task(1), check.task(-1)], failed=failed)).submit().id
    connection.commit()
    Relay(url, app).send()
    broker.worker(app)
    assert [type(each).__name__ for each in app.workflow(id).result(timeout=60)] == expected
    assert not any(broker.client.get(task.id).headers for task in broker.client.list_all())


def test_invalid_task_is_rejected_inside_the_transaction(connection: sqlite3.Connection, broker: MemoryBroker) -> None:
    with begin_outbox(connection):
        with pytest.raises(InvalidRequest, match="queue"):
            broker.client.submit("echo", queue=" shop")
        with pytest.raises(InvalidRequest, match="argument 'number'"):
            double.submit("one")  # type: ignore[arg-type]
    assert rows(connection) == 0


def test_invalid_connection_is_rejected(url: str) -> None:
    with pytest.raises(InvalidRequest, match="must be a connection of sqlite3, psycopg or Django"):
        outbox(url)


def test_block_applies_only_to_its_thread_until_it_exits(connection: sqlite3.Connection, broker: MemoryBroker) -> None:
    with begin_outbox(connection):
        thread = threading.Thread(target=double.submit, args=(1,))
        thread.start()
        thread.join()
        with begin_outbox(connection):
            double.submit(2)
        double.submit(3)
    double.submit(4)
    assert arguments(broker) == [b'{"number":1}', b'{"number":4}']
    assert rows(connection) == 2


async def test_block_applies_to_coroutines(url: str, connection: sqlite3.Connection, broker: MemoryBroker) -> None:
    """This includes a coroutine that starts in the block and outlives it."""
    is_over = trio.Event()

    async def late() -> None:
        await is_over.wait()
        double.submit(3)

    async with trio.open_nursery() as nursery:
        with begin_outbox(connection):
            await double.asubmit(1)
            await broker.async_client.submit("echo", b"2")
            nursery.start_soon(late)
        is_over.set()
    assert rows(connection) == 2
    assert arguments(broker) == [b'{"number":3}']


def test_sqlalchemy_connection_writes_rows(url: str, connection: sqlite3.Connection, broker: MemoryBroker) -> None:
    engine = sqlalchemy.create_engine(url)
    with Session(engine) as session, outbox(session):
        double.submit(1)
        session.commit()
        double.submit(2)
        with suppress(ArithmeticError), session.begin_nested():
            double.submit(3)
            raise ArithmeticError
        session.commit()
        double.submit(4)
        session.rollback()
    with engine.begin() as other, outbox(other):
        double.submit(5)
    engine.dispose()
    Relay(url, app).send()
    assert arguments(broker) == [b'{"number":1}', b'{"number":2}', b'{"number":5}']


# ---- the relay -----------------------------------------------------------------------------------------


def submit_at(connection: sqlite3.Connection, ago_s: float, **options: Any) -> None:
    with begin_outbox(connection):
        double.options(**options).submit(1)
    connection.execute("UPDATE tq_outbox SET created_ms = created_ms - ?", (ago_s * 1000,))
    connection.commit()


def test_expiry_counts_from_the_submission(url: str, connection: sqlite3.Connection, broker: MemoryBroker) -> None:
    """A task that must start within a minute never starts if it is relayed an hour later."""
    submit_at(connection, 3_600, expires_in=60)
    Relay(url, app).send()
    submit_at(connection, 3_600, delay=3_610, deadline=7_200)
    Relay(url, app).send()
    broker.advance(1)
    assert [task.state for task in broker.client.list(oldest_first=True).tasks] == ["expired", "scheduled"]
    broker.advance(15)
    assert [task.state for task in broker.client.list(oldest_first=True).tasks] == ["expired", "pending"]


def test_full_queue_blocks_only_its_own_rows(url: str, connection: sqlite3.Connection, broker: MemoryBroker) -> None:
    broker.client.set_queue("small", max_length=1)
    with begin_outbox(connection):
        first = double.options(queue="small").submit(1)
        parent = double.options(queue="small").submit(2)
        double.options(depends_on=[parent.id]).submit(3)
        double.submit(4)
    connection.commit()
    relay = Relay(url, app)
    relay.send()
    assert arguments(broker) == [b'{"number":1}', b'{"number":4}']
    assert admin.read_status(open_database(url)).refused == 0
    first.cancel()
    Relay(url, app).send()
    assert len(arguments(broker)) == 4
    assert rows(connection) == 0


def test_rejected_row_stays_with_its_error(url: str, connection: sqlite3.Connection, broker: MemoryBroker) -> None:
    broker.client.submit("echo", b"other", id="0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90")
    with begin_outbox(connection):
        double.options(id="0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90").submit(1)
        double.submit(2)
        double.options(depends_on=["0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c91"]).task(3).then(double).submit()
    connection.commit()
    Relay(url, app).send()
    assert arguments(broker) == [b"other", b'{"number":2}']
    report = admin.read_status(open_database(url))
    assert [row.error.split(":")[0] for row in report.rows] == ["CONFLICT", "INVALID"]
    assert "0 waiting to be sent, 2 rejected\nrow 1: " in report.format()
    assert admin.retry(open_database(url), 1) == 1
    assert admin.drop(open_database(url), admin.ALL) == 1
    assert rows(connection) == 1


def test_row_is_not_resent_after_the_deduplication_window(
    url: str, connection: sqlite3.Connection, broker: MemoryBroker
) -> None:
    """Two rows were sent two days ago, and the brokers know only one of them."""
    with begin_outbox(connection):
        known, unknown, new = (double.submit(number) for number in range(3))
    connection.commit()
    data = connection.execute("SELECT * FROM tq_outbox").fetchall()
    Relay(url, app).send()
    broker.client.cancel(unknown.id)
    broker.client.purge(unknown.id)
    broker.advance(86_400 + 60)
    connection.executemany("INSERT INTO tq_outbox VALUES (?, ?, ?, ?, ?, ?, ?, ?)", data)
    connection.execute("UPDATE tq_outbox SET sent_ms = created_ms - 2 * 86400000 WHERE seq < 3")
    connection.commit()
    Relay(url, app).send()
    (row,) = admin.read_status(open_database(url)).rows
    assert row.task == unknown.id
    assert "may have run" in row.error
    assert {task.id for task in broker.client.list().tasks} == {known.id, new.id}


def test_relay_thread_retries_until_stopped(url: str, connection: sqlite3.Connection) -> None:
    with begin_outbox(connection):
        double.submit(1)
    connection.commit()
    with Client("127.0.0.1:1", unreachable_timeout=0) as client, Relay(url, client, every=0.01) as relay:
        relay.wake()
    assert rows(connection) == 1


# ---- tables --------------------------------------------------------------------------------------------


def test_database_urls_are_validated() -> None:
    assert "BYTEA" in statements("postgresql")[0]
    assert redact_url("postgresql://tq:secret@db/shop") == "postgresql://tq:...@db/shop"
    for wrong in ("mysql://db/shop", "shop.db", "sqlite:shop.db"):
        with pytest.raises(ConfigError, match="unsupported database address"):
            open_database(wrong)
    with pytest.raises(ConfigError, match='"postgresql" and "sqlite"'):
        statements("oracle")


def test_missing_tables_are_reported(tmp_path: Path) -> None:
    sqlite3.connect(tmp_path / "empty.db").close()
    with pytest.raises(ConfigError, match="has no outbox"):
        Relay(f"sqlite:///{tmp_path}/empty.db", app).run()
