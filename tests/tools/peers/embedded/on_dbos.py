"""DBOS starts workflows directly in its thread pool, which avoids the polling and the extra write of its queues."""

import sqlite3
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing

from dbos import DBOS, WorkflowHandle

from tests.tools.peers.embedded import STEPS
from tests.tools.peers.embedded.work import work
from tests.tools.peers.mark import Document

DATABASE = "dbos.sqlite"
SYNCHRONOUS_FULL = 2


@DBOS.workflow()
def task(document: Document) -> int:
    return work.run()


@DBOS.step()
def run_step(number: int) -> int:
    return work.run()


@DBOS.workflow()
def function() -> int:
    return sum(run_step(number) for number in range(STEPS))


@asynccontextmanager
async def embed(slots: int) -> AsyncIterator[None]:
    with closing(sqlite3.connect(DATABASE)) as database:
        database.execute("PRAGMA journal_mode=WAL")  # This persists, and needs fewer syncs than DBOS's default.
        assert database.execute("PRAGMA synchronous").fetchone() == (SYNCHRONOUS_FULL,), "SQLite does not sync commits"
    url = f"sqlite:///{DATABASE}"
    DBOS(config={"name": "peers", "system_database_url": url, "max_executor_threads": slots, "log_level": "ERROR"})
    DBOS.launch()
    yield
    DBOS.destroy()


def submit_tasks(count: int, document: Document) -> WorkflowHandle[int]:
    return [DBOS.start_workflow(task, document) for _ in range(count)][-1]


def submit_functions(count: int) -> WorkflowHandle[int]:
    return [DBOS.start_workflow(function) for _ in range(count)][-1]


def wait(handle: WorkflowHandle[int]) -> int:
    return handle.get_result(polling_interval_sec=0.005)
