"""Detects a transaction that the outbox has begun and that has no other write, because nothing may commit it."""

import sqlite3
from contextlib import closing, suppress
from typing import Any, Final

from tq.contrib.outbox.inserts import Rows, insert_with_async_cursor, insert_with_cursor, insert_with_sqlite3
from tq.errors import InvalidState

_IDLE, _IN_TRANSACTION = 0, 2  # libpq's transaction states
_IS_ONLY_OUTBOX_WRITTEN: Final = """
SELECT 1 FROM pg_locks JOIN pg_class ON oid = relation
WHERE pid = pg_backend_pid() AND mode <> 'AccessShareLock' AND relkind IN ('r', 'p', 'f', 'v')
HAVING bool_and(relname = 'tq_outbox')
"""


def lone_rows_error() -> InvalidState:
    return InvalidState(
        "the block's tasks would be lost, because the outbox never commits, and their transaction has no other write. "
        "Submit before you commit your data. If the task is the only change, begin the transaction explicitly, or "
        "commit inside the `outbox()` block."
    )


def has_begun_in_sqlite(connection: Any) -> bool:
    """Return whether the program has begun a transaction on a sqlite3 connection, explicitly or by writing."""
    if not connection.in_transaction or getattr(connection, "autocommit", None) is not False:
        return bool(connection.in_transaction)
    # With `autocommit=False`, a transaction is always open. sqlite3 does not expose `sqlite3_txn_state`, but SQLite
    # documents that a backup cannot take a step while its source connection is writing.
    statuses: list[int] = []

    def stop(status: int, *_: int) -> None:
        statuses.append(status)
        raise StopIteration

    with closing(sqlite3.connect(":memory:")) as target, suppress(StopIteration):
        connection.backup(target, pages=1, progress=stop)
    return statuses[0] in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED)


def has_written_in_postgresql(connection: Any) -> bool:
    """Return whether a psycopg or psycopg2 connection has an open transaction that has written, or that has failed."""
    if (status := connection.info.transaction_status) != _IN_TRANSACTION:
        return bool(status != _IDLE)
    with connection.cursor() as cursor:
        cursor.execute("SELECT txid_current_if_assigned()")
        return cursor.fetchone()[0] is not None


class SqliteWriter:
    """Inserts through a sqlite3 connection."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        self._lone_total: int | None = None  # The connection's count of changes, while all are the outbox's.

    def insert(self, rows: Rows) -> None:
        is_alone = self.is_alone() or not has_begun_in_sqlite(self._connection)
        insert_with_sqlite3(self._connection, rows)
        self._lone_total = self._connection.total_changes if is_alone else None

    def is_alone(self) -> bool:
        try:
            return self._connection.total_changes == self._lone_total and has_begun_in_sqlite(self._connection)
        except sqlite3.ProgrammingError:  # The block has closed the connection.
            return False


class PsycopgWriter:
    """Inserts through a blocking connection of psycopg or psycopg2."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._has_begun = False

    def insert(self, rows: Rows) -> None:
        self._has_begun |= self._connection.info.transaction_status == _IDLE
        insert_with_cursor(self._connection, rows)

    def is_alone(self) -> bool:
        if not self._has_begun or self._connection.info.transaction_status != _IN_TRANSACTION:
            return False
        with self._connection.cursor() as cursor:  # A transaction keeps a lock on each table that it has written.
            cursor.execute(_IS_ONLY_OUTBOX_WRITTEN)
            return cursor.fetchone() is not None


async def insert_with_async_psycopg(connection: Any, rows: Rows) -> None:
    """Insert rows, unless that would begin a transaction. The end of a block cannot await a query about its writes."""
    if connection.info.transaction_status == _IDLE and not connection.autocommit:
        raise InvalidState(
            "cannot submit the task, because the connection has no transaction, and the outbox never commits. "
            "Write your data first, or submit inside `async with connection.transaction():`."
        )
    await insert_with_async_cursor(connection, rows)
