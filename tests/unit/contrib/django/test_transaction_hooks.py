"""Transactions of a real Django, on SQLite."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest
from asgiref.sync import sync_to_async
from django.db import connection, transaction

from tests.unit.contrib.django_site import FILES
from tq.app.app import App
from tq.contrib.django import Connections, on_commit
from tq.errors import BrokerUnavailable, InvalidRequest
from tq.testing import MemoryBroker, memory_broker

app = App(worker_middleware=[Connections()])


@app.task
def greet(name: str) -> str:
    with connection.cursor() as cursor:
        cursor.execute("SELECT 1")
    return f"Hello {name}"


@pytest.fixture
def broker() -> Iterator[MemoryBroker]:
    with memory_broker() as broker:
        broker.use(app)
        yield broker
    connection.close()
    for file in FILES:
        file.unlink(missing_ok=True)


def submitted(broker: MemoryBroker) -> list[Any]:
    return broker.client.list().tasks


def test_it_is_submitted_when_the_transaction_is_committed(broker: MemoryBroker) -> None:
    with transaction.atomic():
        on_commit(greet).submit("Ada")
        assert submitted(broker) == []
    (task,) = submitted(broker)
    broker.worker(app)
    assert app.handle(task.id).result(timeout=10) == "Hello Ada"


def test_and_never_if_it_is_rolled_back(broker: MemoryBroker) -> None:
    def fail() -> None:
        with transaction.atomic():
            on_commit(greet).submit("Ada")
            raise ArithmeticError

    with pytest.raises(ArithmeticError):
        fail()
    assert submitted(broker) == []


def test_what_is_no_task_is_refused(broker: MemoryBroker) -> None:
    """Nothing would ever be submitted."""
    for wrong in (greet.submit, lambda: greet.submit("Ada"), greet.submit("Ada")):
        with pytest.raises(TypeError, match=r"on_commit\(task\).submit"):
            on_commit(wrong)  # type: ignore[arg-type]


def test_without_a_transaction_at_once_and_with_options(broker: MemoryBroker) -> None:
    on_commit(greet.options(queue="mail", idempotency_key="greet:1"), using="other").submit(name="Ada")
    on_commit(greet.options(queue="mail", idempotency_key="greet:1")).submit(name="Ada")
    (task,) = submitted(broker)
    assert task.queue == "mail"


def test_arguments_are_those_of_the_moment_and_are_checked_in_the_transaction(broker: MemoryBroker) -> None:
    with transaction.atomic():
        with pytest.raises(InvalidRequest, match="argument 'name'"):
            on_commit(greet).submit(5)  # type: ignore[arg-type]
        on_commit(greet).submit("Ada")
    assert len(submitted(broker)) == 1


def test_a_worker_gives_no_old_connection_to_the_next_attempt(broker: MemoryBroker) -> None:
    seen: list[Any] = []

    @app.task(name="look")
    def look() -> None:
        with connection.cursor() as cursor:
            cursor.execute("SELECT 1")
        seen.append(connection.connection)

    broker.worker(app)
    for _ in range(2):
        look.submit().result(timeout=10)
        assert connection.connection is None, "CONN_MAX_AGE is 0"
    assert len(set(map(id, seen))) == 2


def test_nor_does_one_of_coroutines(broker: MemoryBroker) -> None:
    """Their queries run in a thread of Django's, which has connections of its own."""
    seen: list[Any] = []

    def query() -> None:
        assert connection.connection is None, "CONN_MAX_AGE is 0"
        with connection.cursor() as cursor:
            cursor.execute("SELECT 1")
        seen.append(connection.connection)

    @app.task(name="alook", runtime="asyncio")
    async def look() -> None:
        await sync_to_async(query)()

    @app.task(name="on-trio")
    async def on_trio() -> int:
        return 1

    broker.worker(app)
    for _ in range(2):
        look.submit().result(timeout=10)
    assert len(set(map(id, seen))) == 2
    assert on_trio.submit().result(timeout=10) == 1


def test_a_submit_that_fails_takes_no_other_callback_with_it(caplog: pytest.LogCaptureFixture) -> None:
    away = App("127.0.0.1:1", reach=0.01, timeout=0.02)
    task = away.task(name="t")(len)
    done: list[str] = []

    def buy(submit: Callable[[], None], name: str) -> None:
        with transaction.atomic():
            submit()
            transaction.on_commit(lambda: done.append(name))

    buy(lambda: on_commit(task).submit("a"), "robust")
    assert "BrokerUnavailable" in caplog.text
    with pytest.raises(BrokerUnavailable):
        buy(lambda: on_commit(task, robust=False).submit("a"), "not")
    with pytest.raises(BrokerUnavailable):
        on_commit(task).submit("a")  # nobody else waits for this one
    assert done == ["robust"]
    away.close()
