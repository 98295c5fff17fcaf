"""Builds the rows of the outbox table, and inserts them through a database cursor."""

import sqlite3
import sys
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

import attrs

from tq.client.operations.outbox import OutboxEntry
from tq.contrib.outbox.database import MYSQL_MISSING_TABLE, read_mysql_code
from tq.contrib.outbox.destinations import join_type
from tq.system import RealClock

COLUMNS: Final = ("task", "type", "queue", "created_ms", "data")
Rows = list[tuple[Any, ...]]
CREATE_REMEDY: Final = "run `tq outbox DATABASE --create`."
_MISSING_TABLE_CODES: Final = frozenset({"42P01", "SQLITE_ERROR"})  # SQLite has only its generic code for this.


def build_rows(submissions: list[OutboxEntry], created_ms: int) -> Rows:
    """Return one row of the outbox table for each submission, with its values in the order of ``COLUMNS``.

    The ``type`` column holds both the task type and the addresses of the brokers that should receive the task.
    """
    return [
        (entry.id, join_type(entry.type, entry.destination, entry.parent), entry.queue, created_ms, entry.data)
        for entry in submissions
    ]


@attrs.frozen
class TableOutbox:
    """An outbox that inserts rows into ``tq_outbox`` by calling ``insert_rows``."""

    insert_rows: Callable[[Rows], Awaitable[None] | None]

    def write(self, submissions: list[OutboxEntry]) -> Awaitable[None] | None:
        return self.insert_rows(build_rows(submissions, RealClock().wall_ms()))


def _build_insert(placeholders: Sequence[str]) -> str:
    return f"INSERT INTO tq_outbox ({', '.join(COLUMNS)}) VALUES ({', '.join(placeholders)})"


_QMARK: Final = _build_insert(["?"] * len(COLUMNS))
_FORMAT: Final = _build_insert(["%s"] * len(COLUMNS))
_NUMBERED: Final = _build_insert([f"${number + 1}" for number in range(len(COLUMNS))])


@contextmanager
def explain_missing_table(remedy: str) -> Iterator[None]:
    """Add a note with ``remedy`` to a database error that can mean that the outbox table is missing."""
    try:
        yield
    except Exception as error:
        # SQLAlchemy and Django wrap the driver's error, which has the code.
        sources = (error, getattr(error, "orig", error.__cause__))
        names = ("sqlstate", "pgcode", "sqlite_errorname")
        is_missing = any(getattr(source, name, None) in _MISSING_TABLE_CODES for source in sources for name in names)
        if is_missing or any(source and read_mysql_code(source) == MYSQL_MISSING_TABLE for source in sources):
            error.add_note(f"If the table tq_outbox is missing, {remedy}")
        raise


def insert_with_cursor(connection: Any, rows: Rows) -> None:
    """Insert through a psycopg or psycopg2 connection."""
    with explain_missing_table(CREATE_REMEDY), connection.cursor() as cursor:
        cursor.executemany(_choose_statement(cursor), rows)


def insert_with_sqlite3(connection: sqlite3.Connection, rows: Rows) -> None:
    with explain_missing_table(CREATE_REMEDY):
        connection.executemany(_QMARK, rows)


async def insert_with_async_cursor(connection: Any, rows: Rows) -> None:
    with explain_missing_table(CREATE_REMEDY):
        async with connection.cursor() as cursor:
            await cursor.executemany(_choose_statement(cursor), rows)


def _choose_statement(cursor: Any) -> str:
    """Return the INSERT statement in the cursor's placeholder style: ``$1`` for raw cursors, or else ``%s``."""
    return _NUMBERED if is_instance(cursor, "psycopg.RawCursor", "psycopg.AsyncRawCursor") else _FORMAT


def is_instance(value: object, *class_paths: str) -> bool:
    """Check ``value`` against classes of optional libraries, given as ``module.Class``, without importing them."""
    paths = (path.rpartition(".") for path in class_paths)
    return any(isinstance(value, getattr(sys.modules.get(module), name, ())) for module, _, name in paths)


def is_scoped_session(connection: object) -> bool:
    return is_instance(connection, "sqlalchemy.orm.scoped_session", "sqlalchemy.ext.asyncio.async_scoped_session")
