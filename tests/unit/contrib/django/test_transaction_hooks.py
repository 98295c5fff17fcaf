"""``on_commit`` and the connection middleware, with Django on SQLite."""

from collections.abc import Callable, Iterator
from types import SimpleNamespace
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


def test_task_is_submitted_on_commit(broker: MemoryBroker) -> None:
    with transaction.atomic():
        on_commit(greet).submit("Ada")
        assert submitted(broker) == []
    (task,) = submitted(broker)
    broker.worker(app)
    assert app.handle(task.id).result(timeout=10) == "Hello Ada"


def test_call_in_finally_is_a_cleanup_although_the_commit_comes_later(broker: MemoryBroker) -> None:
    shop = App(worker_middleware=[Connections()])
    ship, refund = (shop.task(name=name, delay=300)(lambda: None) for name in ("ship", "refund"))

    @shop.task(name="order", owner="acme")
    @transaction.atomic
    def order() -> None:
        try:
            on_commit(ship).submit()
        finally:
            on_commit(refund).submit()

    broker.run(shop)
    order.submit().result()
    broker.client.cancel_where(tag="tq-owner:acme")
    states = {task.type: task.state for task in submitted(broker)}
    assert states == {"order": "completed", "ship": "cancelled", "refund": "scheduled"}


def test_task_is_discarded_on_rollback(broker: MemoryBroker) -> None:
    def fail() -> None:
        with transaction.atomic():
            on_commit(greet).submit("Ada")
            raise ArithmeticError

    with pytest.raises(ArithmeticError):
        fail()
    assert submitted(broker) == []


def test_client_needs_only_to_submit_the_tasks_own_spec() -> None:
    """Applications replace the client in their tests, and compare the spec."""
    specs: list[Any] = []
    with app.use(SimpleNamespace(submit_spec=specs.append)):
        on_commit(greet).submit("Ada")
    assert specs == [greet.spec("Ada")]


def test_plain_function_is_rejected(broker: MemoryBroker) -> None:
    """Accepting it would silently submit nothing."""
    for wrong in (greet.submit, lambda: greet.submit("Ada"), greet.submit("Ada")):
        with pytest.raises(TypeError, match=r"on_commit\(task\).submit"):
            on_commit(wrong)  # type: ignore[arg-type]


def test_task_is_submitted_immediately_without_a_transaction(broker: MemoryBroker) -> None:
    on_commit(greet.options(queue="mail", idempotency_key="greet:1"), using="other").submit(name="Ada")
    on_commit(greet.options(queue="mail", idempotency_key="greet:1")).submit(name="Ada")
    (task,) = submitted(broker)
    assert task.queue == "mail"


def test_arguments_are_serialized_inside_the_transaction(broker: MemoryBroker) -> None:
    with transaction.atomic():
        with pytest.raises(InvalidRequest, match="argument 'name'"):
            on_commit(greet).submit(5)  # type: ignore[arg-type]
        on_commit(greet).submit("Ada")
    assert len(submitted(broker)) == 1


def test_old_connections_are_closed_between_attempts(broker: MemoryBroker) -> None:
    seen: list[Any] = []

    @app.task(name="look")
    def observe() -> None:
        with connection.cursor() as cursor:
            cursor.execute("SELECT 1")
        seen.append(connection.connection)

    broker.worker(app)
    for _ in range(2):
        observe.submit().result(timeout=10)
        assert connection.connection is None, "CONN_MAX_AGE is 0"
    assert len(set(map(id, seen))) == 2


def test_old_connections_are_closed_between_async_attempts(broker: MemoryBroker) -> None:
    """Django runs a coroutine's queries in a thread that has its own connections."""
    seen: list[Any] = []

    def query() -> None:
        assert connection.connection is None, "CONN_MAX_AGE is 0"
        with connection.cursor() as cursor:
            cursor.execute("SELECT 1")
        seen.append(connection.connection)

    @app.task(name="alook", runtime="asyncio")
    async def observe() -> None:
        await sync_to_async(query)()

    @app.task(name="on-trio")
    async def on_trio() -> int:
        return 1

    broker.worker(app)
    for _ in range(2):
        observe.submit().result(timeout=10)
    assert len(set(map(id, seen))) == 2
    assert on_trio.submit().result(timeout=10) == 1


def test_failed_submission_raises_unless_it_is_robust(caplog: pytest.LogCaptureFixture) -> None:
    away = App("127.0.0.1:1", unreachable_timeout=0.01, timeout=0.02)
    task = away.task(name="t")(len)
    done: list[str] = []

    def buy(submit: Callable[[], None], name: str) -> None:
        with transaction.atomic():
            submit()
            transaction.on_commit(lambda: done.append(name))

    buy(lambda: on_commit(task, robust=True).submit("a"), "robust")
    assert "BrokerUnavailable" in caplog.text
    with pytest.raises(BrokerUnavailable):
        buy(lambda: on_commit(task).submit("a"), "not")
    with pytest.raises(BrokerUnavailable):
        on_commit(task).submit("a")  # No other commit hook depends on this one.
    assert done == ["robust"]
    away.close()


@pytest.mark.parametrize("using", [None, "other"])
def test_tasks_of_skipped_hooks_are_logged(broker: MemoryBroker, caplog, using: str | None) -> None:
    def buy() -> None:
        with transaction.atomic(using):
            on_commit(greet, using).submit("before")
            on_commit(away.task(name="t")(len), using).submit("a")
            on_commit(greet, using).submit("skipped")
            on_commit(greet, using, robust=True).submit("skipped")

    with App("127.0.0.1:1", unreachable_timeout=0.01, timeout=0.02) as away, pytest.raises(BrokerUnavailable):
        buy()
    transaction.get_connection(using).close()
    failed, skipped = [record.args for record in caplog.records if record.name == "tq.contrib.django"]
    assert (len(submitted(broker)), failed[0], skipped[:2]) == (1, "t", (greet.name, 2))
