"""An outbox block for tests whose transactions contain nothing but tasks."""

import sqlite3

from tq.contrib.outbox import outbox


def begin_outbox(connection):
    """Begin a transaction unless the connection has one, and return its ``outbox`` block."""
    if not isinstance(connection, sqlite3.Connection):
        connection.cursor().execute("SELECT 1")
    elif not connection.in_transaction and connection.isolation_level is not None:
        connection.execute("BEGIN")
    return outbox(connection)
