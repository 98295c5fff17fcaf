"""Mistakes with SQLAlchemy and FastAPI are reported, and correct programs are not."""

import sqlite3
from contextlib import closing, suppress

import pytest
from fastapi import Depends, FastAPI
from fastapi.testclient import TestClient
from sqlalchemy import create_engine, event, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from tq import App
from tq.contrib.outbox import create_tables, outbox
from tq.testing import memory_broker

app = App()


@app.task
def ship() -> None: ...


@pytest.fixture
def engine(tmp_path):
    create_tables(url := f"sqlite:///{tmp_path}/shop.db")
    engine = create_engine(url)
    with memory_broker() as broker:
        broker.use(app)
        yield engine
    engine.dispose()


def list_warnings(caplog):
    return [record.args for record in caplog.records if record.name == "tq.client.outbox"]


def count_rows(engine):
    with engine.connect() as connection:
        return connection.scalar(text("SELECT count(*) FROM tq_outbox"))


def test_submission_after_the_last_commit_is_reported(engine, caplog):
    with Session(engine) as session, outbox(session):
        ship.submit()
        session.commit()
        lost = ship.submit()
        session.begin_nested().commit()
        session.begin_nested().rollback()
    assert (count_rows(engine), list_warnings(caplog)) == (1, [(lost.id,)])


def test_committed_submissions_are_not_reported(engine, caplog):
    with Session(engine) as session, session.begin(), outbox(session):
        ship.submit()
    with engine.begin() as connection, Session(connection) as session, outbox(session):
        session.commit()
        ship.submit()
    with Session(engine.execution_options(isolation_level="AUTOCOMMIT")) as session, outbox(session):
        session.commit()
        ship.submit()
    assert (count_rows(engine), list_warnings(caplog)) == (3, [])


def test_rollbacks_and_exceptions_are_not_reported(engine, caplog):
    with Session(engine) as session, outbox(session):
        session.commit()
        ship.submit()
        session.rollback()
    with Session(engine) as session, outbox(session):
        session.commit()
        with session.begin_nested() as savepoint:
            ship.submit()
            savepoint.rollback()
    with Session(engine) as session, outbox(session):
        session.commit()
        ship.submit()
        session.begin_nested()
        session.rollback()
    with Session(engine) as session, suppress(OSError), outbox(session):
        session.commit()
        ship.submit()
        raise OSError
    with suppress(OSError), Session(engine) as session:
        with outbox(session):
            session.commit()
            ship.submit()
        raise OSError
    assert (count_rows(engine), list_warnings(caplog)) == (0, [])


def test_teardown_after_a_failed_request_is_not_reported(engine, caplog):
    session = scoped_session(sessionmaker(engine))
    with suppress(OSError), outbox(session):
        session.commit()
        ship.submit()
        raise OSError
    session.close()
    with suppress(OSError):
        with outbox(session):
            ship.submit()
        raise OSError
    session.remove()
    assert (count_rows(engine), list_warnings(caplog)) == (0, [])


def test_session_listener_can_open_the_first_block(engine):
    pending = [ship, ship]

    def submit_pending(session, _transaction):
        with outbox(session):
            while pending:
                pending.pop().submit()
                session.commit()

    with Session(engine) as session:
        event.listen(session, "after_transaction_end", submit_pending)
        session.commit()
    assert count_rows(engine) == 2


@pytest.mark.parametrize("method", [None, lambda _session: hash([])])
def test_unhashable_session_is_accepted(engine, method):
    class UnhashableSession(Session):
        __hash__ = method  # As in a dataclass.

    with UnhashableSession(engine) as session, session.begin(), outbox(session):
        ship.submit()
    assert count_rows(engine) == 1


@pytest.mark.parametrize(("is_async", "rows", "warnings"), [(False, 0, 1), (True, 1, 0)])
def test_dependency_that_does_not_cover_its_route_is_reported(engine, caplog, is_async, rows, warnings):
    def begin():
        with Session(engine) as session, session.begin(), outbox(session):
            yield

    async def abegin():
        with Session(engine) as session, session.begin(), outbox(session):
            yield

    api = FastAPI(dependencies=[Depends(abegin if is_async else begin)])
    api.post("/")(lambda: ship.submit().id)
    TestClient(api).post("/").raise_for_status()
    assert (count_rows(engine), len(list_warnings(caplog))) == (rows, warnings)


def test_error_for_a_dropped_table_gives_the_fix(engine):
    with Session(engine) as session, outbox(session):
        session.execute(text("DROP TABLE tq_outbox"))
        with pytest.raises(OperationalError, match="include_name"):
            ship.submit()


def test_missing_table_keeps_the_drivers_error_and_names_the_remedy(engine):
    connection = sqlite3.connect(":memory:")
    with closing(connection), outbox(connection), pytest.raises(sqlite3.OperationalError, match="--create"):
        ship.submit()
