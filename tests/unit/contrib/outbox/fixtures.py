"""An outbox on SQLite, with an app and an in-memory broker."""

import sqlite3
from collections.abc import Iterator
from pathlib import Path

import pytest

from tq import App
from tq.contrib.outbox import create_tables
from tq.testing import MemoryBroker, memory_broker

app = App()


@app.task
def double(number: int) -> int:
    return 2 * number


@pytest.fixture
def url(tmp_path: Path) -> str:
    sqlite_url = f"sqlite:///{tmp_path}/shop.db"
    create_tables(sqlite_url)
    return sqlite_url


@pytest.fixture
def connection(url: str) -> Iterator[sqlite3.Connection]:
    connection = sqlite3.connect(url.removeprefix("sqlite:///"))
    yield connection
    connection.close()


@pytest.fixture
def broker() -> Iterator[MemoryBroker]:
    with memory_broker() as broker:
        broker.use(app)
        yield broker


def arguments(broker: MemoryBroker) -> list[bytes | None]:
    tasks = broker.client.list(oldest_first=True).tasks
    return [broker.client.get(task.id).payload for task in tasks]


def rows(connection: sqlite3.Connection) -> int:
    count: int = connection.execute("SELECT COUNT(*) FROM tq_outbox").fetchone()[0]
    return count
