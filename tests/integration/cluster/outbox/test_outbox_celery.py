"""Celery's chords, retries and revocations with an outbox."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
from celery import Celery, chord
from celery.contrib.testing.worker import start_worker

from tests.integration.cluster.processes import Sandbox
from tests.support.outbox import begin_outbox
from tq import Client, InvalidState
from tq.contrib.outbox import Relay, create_tables

pytestmark = pytest.mark.filterwarnings("ignore::celery.exceptions.SecurityWarning")


@pytest.fixture
def path(sandbox: Sandbox) -> str:
    create_tables(f"sqlite:///{sandbox.folder}/shop.db")
    return f"{sandbox.folder}/shop.db"


@pytest.fixture
def connection(path: str) -> Iterator[sqlite3.Connection]:
    with closing(sqlite3.connect(path)) as connection:
        yield connection


def test_chords_retries_replacements_and_revocations(
    sandbox: Sandbox, path: str, connection: sqlite3.Connection
) -> None:
    broker = sandbox.broker()
    url = f"tq://{broker.address}"
    celery = Celery("shop", broker=url, backend=url, set_as_current=False)
    celery.conf.worker_hijack_root_logger = False
    seen: list[int] = []

    @celery.task(shared=False)
    def echo(value: Any) -> Any:
        seen.append(value)
        return value

    @celery.task(bind=True, shared=False)
    def stubborn(self: Any) -> None:
        with closing(sqlite3.connect(path)) as task_connection, task_connection, begin_outbox(task_connection):
            echo.delay(-1)
            if self.request.retries == 0:
                raise self.retry(countdown=0)
            raise self.replace(echo.s(5))

    with connection, begin_outbox(connection):  # No broker is running yet.
        revoked = echo.delay(-2)
        joined = chord([echo.s(1), echo.s(2) | echo.s()], echo.s()).delay()
    broker.start_ready()
    with connection, begin_outbox(connection), pytest.raises(InvalidState):
        revoked.revoke()
    revoked.revoke()
    with Client(broker.address) as client:
        Relay(f"sqlite:///{path}", client).send()
        assert client.get(revoked.id).state == "cancelled"
    with start_worker(celery, pool="solo", perform_ping_check=False):
        assert joined.get(timeout=30, disable_sync_subtasks=False) == [1, 2]
        assert stubborn.delay().get(timeout=30, disable_sync_subtasks=False) == 5
    assert -1 not in seen
    assert -2 not in seen
    celery.close()
