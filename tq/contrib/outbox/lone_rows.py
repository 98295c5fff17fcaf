"""Detects a transaction that the outbox has begun and that has no other write, because nothing may commit it."""

from __future__ import annotations

import sqlite3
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


class SqliteWriter:
    """Inserts through a sqlite3 connection, which begins a transaction only for a write."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        self._lone_total: int | None = None  # The connection's count of changes, while all are the outbox's.

    def insert(self, rows: Rows) -> None:
        is_alone = not self._connection.in_transaction or self.is_alone()
        insert_with_sqlite3(self._connection, rows)
        self._lone_total = self._connection.total_changes if is_alone else None

    def is_alone(self) -> bool:
        try:
            return self._connection.total_changes == self._lone_total and self._connection.in_transaction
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
