"""Submissions inside a transaction commit with it or disappear with it."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy
from asgiref.sync import async_to_sync
from django.core.management import call_command
from django.db import connection as django_connection
from django.db import transaction
from django.test.utils import override_settings
from sqlalchemy.orm import Session, sessionmaker

from tests.unit.contrib.django_site import FILES
from tq import App, InvalidRequest, InvalidState, Retry, current, step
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
    with closing(sqlite3.connect(path)) as connection, connection, outbox(connection):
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
    with closing(sqlite3.connect(path)) as connection, outbox(connection):
        with pytest.raises(InvalidState):
            ship.task(7).result(timeout=1)
        assert connection.execute("SELECT * FROM tq_outbox").fetchall() == []


def test_objects_without_a_transaction_are_rejected(path: str) -> None:
    engine, other = sqlalchemy.create_engine(f"sqlite:///{path}"), sqlalchemy.create_engine("sqlite://")
    closed = sqlite3.connect(path)
    closed.close()
    ambiguous = Session(binds={int: engine, str: other})
    for given in (engine, sessionmaker(engine), Session, closed, ambiguous, transaction.atomic()):
        with pytest.raises(InvalidRequest):
            outbox(given)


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
