"""A block whose tasks nothing would commit raises, with each driver, and other blocks do not."""

import asyncio
import sqlite3
from contextlib import closing, nullcontext

import psycopg
import psycopg2
import pytest
from sqlalchemy import create_engine, select, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from tests.support.postgresql import postgresql
from tq import App, InvalidState
from tq.contrib.outbox import create_tables, outbox
from tq.testing import memory_broker

app = App()
SQL = {"write": "INSERT INTO orders VALUES (1)", "read": "SELECT * FROM orders"}
CASES = [  # The actions before the block, those inside it, and whether it raises.
    ("", "", False),
    ("", "submit", True),
    ("", "submit submit read", True),
    ("write commit", "submit", True),
    ("", "write submit commit submit", True),
    ("write", "submit", False),
    ("", "write submit", False),
    ("", "submit write", False),
    ("", "submit write submit", False),
    ("", "submit commit", False),
    ("", "submit commit read", False),
    ("", "submit rollback", False),
]
SESSION_CASES = [*CASES, ("write commit read", "submit", True)]


@app.task
def ship() -> None: ...


@pytest.fixture(scope="module")
def urls(tmp_path_factory):
    with postgresql("-c fsync=off") as server:
        urls = {"sqlite": f"sqlite:///{tmp_path_factory.mktemp('shop')}/shop.db", "postgresql": server.url}
        for url in urls.values():
            create_tables(url)
            engine = create_engine(url.replace("postgresql:", "postgresql+psycopg:"))
            with engine.begin() as connection:
                connection.execute(text("CREATE TABLE orders (id INTEGER)"))
            engine.dispose()
        yield urls


@pytest.fixture(autouse=True)
def broker():
    with memory_broker() as broker:
        broker.use(app)
        yield


def play(connection, execute, before, inside, raises):
    def run(actions):
        for action in actions.split():
            if action in SQL:
                execute(SQL[action])
            else:
                ship.submit() if action == "submit" else getattr(connection, action)()

    run(before)
    with pytest.raises(InvalidState) if raises else nullcontext(), outbox(connection):
        run(inside)


@pytest.mark.parametrize("driver", [sqlite3, psycopg, psycopg2], ids=lambda driver: driver.__name__)
@pytest.mark.parametrize(("before", "inside", "raises"), CASES)
def test_driver(urls, driver, before, inside, raises):
    address = urls["sqlite"].removeprefix("sqlite:///") if driver is sqlite3 else urls["postgresql"]
    with closing(driver.connect(address)) as connection:
        play(connection, lambda sql: connection.cursor().execute(sql), before, inside, raises)


@pytest.mark.parametrize("holder", ["connection", "session"])
@pytest.mark.parametrize("journal", ["DELETE", "WAL"])
@pytest.mark.parametrize(("before", "inside", "raises"), SESSION_CASES)
def test_sqlite_transaction_that_is_always_open(tmp_path, holder, journal, before, inside, raises):
    create_tables(url := f"sqlite:///{tmp_path}/shop.db")
    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        connection.executescript(f"PRAGMA journal_mode = {journal}; CREATE TABLE orders (id INTEGER)")
    if holder == "connection":
        with closing(sqlite3.connect(tmp_path / "shop.db", autocommit=False)) as connection:
            play(connection, connection.execute, before, inside, raises)
        return
    engine = create_engine(url, connect_args={"autocommit": False})
    with Session(engine) as session:
        play(session, lambda sql: session.execute(to_statement(sql)), before, inside, raises)
    engine.dispose()


@pytest.mark.parametrize("kind", ["sqlite", "postgresql"])
@pytest.mark.parametrize(
    ("is_session", "before", "inside", "raises"),
    [*((False, *case) for case in CASES), *((True, *case) for case in SESSION_CASES)],
)
def test_sqlalchemy(urls, kind, is_session, before, inside, raises):
    engine = create_engine(urls[kind].replace("postgresql:", "postgresql+psycopg:"))
    with Session(engine) if is_session else engine.connect() as holder:
        play(holder, lambda sql: holder.execute(to_statement(sql)), before, inside, raises)
    engine.dispose()


def to_statement(sql):
    return select(text("* FROM orders")) if sql == SQL["read"] else text(sql)


@pytest.mark.parametrize("kind", ["sqlite", "postgresql"])
@pytest.mark.parametrize(("before", "inside", "raises"), SESSION_CASES)
def test_asynchronous_session(urls, kind, before, inside, raises):
    async def run(session, actions):
        for action in actions.split():
            if action in SQL:
                await session.execute(to_statement(SQL[action]))
            else:
                await (ship.asubmit() if action == "submit" else getattr(session, action)())

    async def main():
        url = urls[kind].replace("postgresql:", "postgresql+psycopg:").replace("sqlite:", "sqlite+aiosqlite:")
        engine = create_async_engine(url, connect_args={"autocommit": False} if kind == "sqlite" else {})
        async with AsyncSession(engine) as session:
            await run(session, before)
            with pytest.raises(InvalidState) if raises else nullcontext(), outbox(session):
                await run(session, inside)
        await engine.dispose()

    asyncio.run(main())


def test_asynchronous_psycopg_needs_a_transaction_before_the_submission(urls):
    async def main():
        async with await psycopg.AsyncConnection.connect(urls["postgresql"]) as connection:
            with outbox(connection):
                with pytest.raises(InvalidState):
                    await ship.asubmit()
                async with connection.transaction():
                    await ship.asubmit()

    asyncio.run(main())
