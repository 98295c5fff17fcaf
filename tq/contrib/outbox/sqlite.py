"""An outbox in an SQLite file."""

import os
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from urllib.parse import quote

from tq.contrib.outbox.database import Database
from tq.contrib.outbox.redact_urls import redact


def decode_text(value: bytes) -> str | bytes:
    """Decode a text column. SQLite's default raises for invalid UTF-8, so one corrupt row would fail every query."""
    try:
        return value.decode()
    except UnicodeDecodeError:
        return value


class Sqlite(Database):
    """An SQLite database with outbox tables. It connects on first use, and again after ``close``."""

    errors = (sqlite3.Error,)

    def __init__(self, path: str) -> None:
        self.path = path
        self._connection: sqlite3.Connection | None = None

    @property
    def vendor(self) -> str:
        return "sqlite"

    @property
    def label(self) -> str:
        return os.path.abspath(self.path)

    def run(self, sql: str, *values: Any) -> list[Any]:
        """Execute an SQL statement and return its rows, connecting first if necessary."""
        if self._connection is None:
            uri = f"file:{quote(os.fsencode(self.path))}?mode=rw"  # A mistyped path must not create a database.
            # `isolation_level=None` disables implicit transactions, because `transaction` starts them explicitly.
            self._connection = sqlite3.connect(uri, uri=True, isolation_level=None, check_same_thread=False)
            self._connection.text_factory = decode_text
        return self._connection.execute(sql, values).fetchall()

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Run the block in a transaction that takes the write lock immediately. An exception rolls it back."""
        self.run("BEGIN IMMEDIATE")
        try:
            yield
            self.run("COMMIT")
        except BaseException:
            self.close()  # This rolls back, and unlike ROLLBACK it also works if SQLite has already done so.
            raise

    def describe(self, error: Exception) -> str:
        is_missing = getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_CANTOPEN
        return super().describe(error) + (f" ({redact(repr(self.path), ())})" if is_missing else "")

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
        self._connection = None
