"""Mistakes with SQLAlchemy and FastAPI are reported, and correct programs are not."""

import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, nullcontext

import pytest
from fastapi import Depends, FastAPI
from fastapi.testclient import TestClient
from sqlalchemy import Delete, Insert, Update, create_engine, event, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from tq import App, InvalidState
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


def count_rows(engine):
    with engine.connect() as connection:
        return connection.scalar(text("SELECT count(*) FROM tq_outbox"))


def test_transaction_that_the_caller_has_begun_needs_no_other_write(engine):
    with Session(engine) as session, session.begin(), outbox(session):
        ship.submit()
    with engine.begin() as connection, Session(connection) as session, outbox(session):
        session.commit()
        ship.submit()
    with Session(engine.execution_options(isolation_level="AUTOCOMMIT")) as session, outbox(session):
        session.commit()
        ship.submit()
    assert count_rows(engine) == 3


def test_blocks_own_error_is_not_replaced(engine):
    with Session(engine) as session, pytest.raises(AttributeError), outbox(session):
        ship.submit().missing()


@pytest.mark.parametrize("name", ["after_insert", "before_flush", "after_flush"])
@pytest.mark.parametrize("in_thread", [False, True])
@pytest.mark.parametrize("commits", [False, True])
def test_flush_after_the_block_uses_the_outbox(engine, name, in_thread, commits):
    class Base(DeclarativeBase): ...

    class Order(Base):
        __tablename__ = "orders"
        id: Mapped[int] = mapped_column(primary_key=True)

    Base.metadata.create_all(engine)
    with Session(engine) as session, ThreadPoolExecutor(1) as pool:
        with outbox(session):
            session.add(Order())
        event.listen(Order if name == "after_insert" else session, name, lambda *_: ship.submit())
        ship.submit()  # This is not part of a flush.
        pool.submit(session.flush).result() if in_thread else session.flush()
        session.commit() if commits else session.rollback()
    assert (count_rows(engine), len(app.client.list().tasks)) == (commits, 1)


@pytest.mark.parametrize("writes", [(Insert, Update, Delete), (Update, Delete)])
def test_routing_session_writes_to_its_primary(engine, writes):
    class RoutingSession(Session):
        def get_bind(self, mapper=None, clause=None, **_):
            return engine if isinstance(clause, writes) else engine.execution_options(isolation_level="AUTOCOMMIT")

    with RoutingSession() as session, outbox(session):
        ship.submit()
        session.rollback()
    assert count_rows(engine) == 0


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


@pytest.mark.parametrize("is_async", [False, True])
def test_dependency_that_does_not_cover_its_route_raises(engine, is_async):
    def begin():
        with Session(engine) as session, session.begin(), outbox(session):
            yield

    async def abegin():
        with Session(engine) as session, session.begin(), outbox(session):
            yield

    api = FastAPI(dependencies=[Depends(abegin if is_async else begin)])
    submitted = []
    api.post("/")(lambda: submitted.append(ship.submit()))
    with nullcontext() if is_async else pytest.raises(InvalidState):
        TestClient(api).post("/").raise_for_status()
    assert count_rows(engine) == len(submitted) == is_async


def test_route_may_open_its_block_through_a_context_manager(engine):
    @contextmanager
    def begin():
        with Session(engine) as session, session.begin(), outbox(session):
            yield

    api = FastAPI()

    @api.post("/")
    def order():
        with begin():
            ship.submit()

    TestClient(api).post("/").raise_for_status()
    assert count_rows(engine) == 1


def test_error_for_a_dropped_table_gives_the_fix(engine):
    with Session(engine) as session, outbox(session):
        session.execute(text("DROP TABLE tq_outbox"))
        with pytest.raises(OperationalError, match="include_name"):
            ship.submit()


def test_missing_table_keeps_the_drivers_error_and_names_the_remedy(engine):
    connection = sqlite3.connect(":memory:")
    with closing(connection), outbox(connection), pytest.raises(sqlite3.OperationalError, match="--create"):
        ship.submit()
