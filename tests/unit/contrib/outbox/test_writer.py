"""Submissions inside a transaction commit with it or disappear with it."""

import asyncio
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy
from asgiref.sync import async_to_sync
from celery import Celery
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.db import connection as django_connection
from django.db import transaction
from django.test.utils import override_settings
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from tests.support.outbox import begin_outbox
from tests.unit.contrib.django_site import FILES
from tq import App, InvalidRequest, InvalidState, NotFound, Retry, current, group, step
from tq.contrib.django.celery_outbox import patch_celery
from tq.contrib.django.models import OutboxRow
from tq.contrib.outbox import Relay, create_tables, outbox
from tq.testing import MemoryBroker, memory_broker

app = App()


@app.task
def ship(order: int) -> None: ...


@step
def charge() -> None: ...


@app.task(retry=Retry(max_attempts=3))
def sell(path: str, is_batch: bool) -> None:
    """Roll back on the first attempt, and commit on the second and third."""
    charge()
    with closing(sqlite3.connect(path)) as connection, connection, begin_outbox(connection):
        if is_batch:
            ship.submit_many([(7,)])
        else:
            ship.submit(7)
        if current().attempt == 1:
            raise ArithmeticError
    if current().attempt == 2:
        raise ArithmeticError


@pytest.fixture
def broker() -> Iterator[MemoryBroker]:
    with memory_broker() as broker:
        broker.use(app)
        yield broker


@pytest.fixture
def path(tmp_path: Path) -> str:
    create_tables(f"sqlite:///{tmp_path}/shop.db")
    return f"{tmp_path}/shop.db"


@pytest.fixture
def django_outbox() -> Iterator[None]:
    call_command("migrate", verbosity=0)
    with override_settings(TQ_OUTBOX="default"):
        yield
    django_connection.close()
    for file in FILES:
        file.unlink(missing_ok=True)


@pytest.mark.parametrize("is_batch", [False, True])
def test_a_durable_task_submits_one_task_after_a_rollback_and_a_replay(
    broker: MemoryBroker, path: str, is_batch: bool
) -> None:
    broker.worker(app)
    sell.submit(path, is_batch).result(timeout=3_600)
    Relay(f"sqlite:///{path}", app).send()
    assert len(broker.client.list(type=ship.name).tasks) == 1


def test_submitting_and_waiting_is_rejected_before_a_row_is_written(broker: MemoryBroker, path: str) -> None:
    with closing(sqlite3.connect(path)) as connection, begin_outbox(connection):
        with pytest.raises(InvalidState):
            ship.task(7).result(timeout=1)
        assert connection.execute("SELECT * FROM tq_outbox").fetchall() == []


def test_objects_without_a_transaction_are_rejected(path: str) -> None:
    engine, other = sqlalchemy.create_engine(f"sqlite:///{path}"), sqlalchemy.create_engine("sqlite://")
    closed = sqlite3.connect(path)
    closed.close()
    ambiguous = Session(binds={int: engine, str: other})
    for target in (engine, sessionmaker(engine), Session, closed, ambiguous, transaction.atomic()):
        with pytest.raises(InvalidRequest):
            outbox(target)


def test_a_session_that_is_bound_by_model_writes_to_its_only_database(broker: MemoryBroker, path: str) -> None:
    engine = sqlalchemy.create_engine(f"sqlite:///{path}")
    table = sqlalchemy.Table("orders", sqlalchemy.MetaData())
    with Session(binds={table: engine}) as session, outbox(session):
        ship.submit(1)
        session.rollback()
        committed = ship.submit(2)
        session.commit()
    engine.dispose()
    Relay(f"sqlite:///{path}", app).send()
    assert [task.id for task in broker.client.list().tasks] == [committed.id]


def test_a_thread_that_inherits_the_block_writes_to_its_scoped_session(broker: MemoryBroker, path: str) -> None:
    engine = sqlalchemy.create_engine(f"sqlite:///{path}")
    scoped = scoped_session(sessionmaker(engine))
    with outbox(scoped):
        asyncio.run(asyncio.to_thread(ship.submit, 1))
        scoped.commit()
        scoped.remove()
        ship.submit(2)
        scoped.commit()
    scoped.remove()
    engine.dispose()
    assert Relay(f"sqlite:///{path}", app).send() == 2


def test_a_decorator_writes_to_the_session_of_each_call(broker, path):
    engine = sqlalchemy.create_engine(f"sqlite:///{path}")
    scoped = scoped_session(sessionmaker(engine))

    @outbox(scoped)
    def submit():
        ship.submit(1)
        scoped.commit()
        scoped.remove()

    submit()
    asyncio.run(asyncio.to_thread(submit))
    engine.dispose()
    assert Relay(f"sqlite:///{path}", app).send() == 2


def test_a_misplaced_database_address_is_not_quoted(broker: MemoryBroker) -> None:
    address = "postgresql://shop:Tr0ub4dor@db/shop"
    with pytest.raises(InvalidRequest) as invalid:
        outbox(address)
    with override_settings(TQ_OUTBOX=address), pytest.raises(ImproperlyConfigured) as misconfigured:
        ship.submit(7)
    assert "Tr0ub4dor" not in f"{invalid.value} {invalid.value.detail} {misconfigured.value}"


def test_cancelling_an_undelivered_task_fails_and_names_the_outbox(broker: MemoryBroker, path: str) -> None:
    with closing(sqlite3.connect(path)) as connection, connection, begin_outbox(connection):
        handles: list[Any] = [ship.submit(1), ship.task(2).then(ship.task(3)).submit(), group([ship.task(4)]).submit()]
    for handle in handles:
        with pytest.raises(NotFound, match="outbox"):
            handle.cancel()
    Relay(f"sqlite:///{path}", app).send()
    assert [handle.cancel() for handle in handles] == ["cancelled"] * 3


@pytest.mark.usefixtures("django_outbox")
@pytest.mark.parametrize("method", ["delay_on_commit", "apply_async_on_commit"])
def test_celery_calls_on_commit_are_rows_of_the_transaction(method: str) -> None:
    patch_celery()
    base = "celery.contrib.django.task:DjangoTask"
    with Celery("shop", broker="tq://127.0.0.1:1", task_cls=base, set_as_current=False) as celery:

        @celery.task(shared=False)
        def pack() -> None: ...

        call = getattr(pack, method)
        with suppress(ArithmeticError), transaction.atomic():
            call()
            raise ArithmeticError
        with transaction.atomic():
            call()
            assert OutboxRow.objects.count() == 1
    assert OutboxRow.objects.count() == 1


@pytest.mark.usefixtures("django_outbox")
def test_a_manual_django_transaction_has_an_outbox(broker: MemoryBroker) -> None:
    transaction.set_autocommit(False)
    try:
        ship.submit(1)
        transaction.rollback()
        committed = ship.submit(2)
        transaction.commit()
    finally:
        transaction.set_autocommit(True)
    assert [row.task for row in OutboxRow.objects.all()] == [committed.id]
    assert broker.client.list().tasks == []


async def submit_awaited() -> None:
    await ship.asubmit(7)


async def submit_blocking() -> None:
    ship.submit(7)


async def submit_workflow() -> None:
    await ship.task(7).then(ship.task(8)).asubmit()


@pytest.mark.usefixtures("django_outbox")
@pytest.mark.parametrize("submit", [submit_awaited, submit_blocking, submit_workflow])
@pytest.mark.parametrize("run", [lambda call: async_to_sync(call)(), lambda call: asyncio.run(call())])
def test_a_coroutine_submits_into_the_django_transaction_of_its_caller(
    broker: MemoryBroker, submit: Any, run: Callable[[Any], None]
) -> None:
    with suppress(ArithmeticError), transaction.atomic():
        run(submit)
        raise ArithmeticError
    with transaction.atomic():
        run(submit)
    assert OutboxRow.objects.count() == 1
    assert broker.client.list().tasks == []
