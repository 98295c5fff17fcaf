"""The outbox of a Django project.

With ``TQ_OUTBOX = "default"`` in the settings, a task submitted inside a transaction of that database becomes a row of
the transaction. Outside a transaction, tasks go directly to the brokers.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import attrs
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from django.utils.connection import ConnectionProxy

from tq.client.operations.outbox import ALWAYS, Kept
from tq.contrib.django.async_transactions import Reachable, reachable_connections, track_connections
from tq.contrib.outbox.redact_urls import quoted
from tq.contrib.outbox.relay import RUNNING
from tq.contrib.outbox.writer import Rows, insert_with_cursor, rows_of


def alias_here() -> str | None:
    """Return the alias of the database that has the outbox, or None if the outbox is off.

    Raises:
        ImproperlyConfigured: ``TQ_OUTBOX`` is not the alias of a database.
    """
    alias = getattr(settings, "TQ_OUTBOX", None)
    if alias is None or (isinstance(alias, str) and alias in connections):
        return alias
    raise ImproperlyConfigured(
        f"TQ_OUTBOX = {quoted(alias)} is not the alias of a database. Set it to one of {list(connections)}, or to None to "
        "disable the outbox."
    )


def wake() -> None:
    for one in list(RUNNING):
        one.wake()


@attrs.frozen
class TransactionOutbox:
    """An outbox on a Django connection. The commit wakes the relays of this process.

    Attributes:
        locate: returns the connection as the current thread or coroutine can reach it.
    """

    alias: str
    locate: Callable[[], Reachable]

    def write(self, kept: list[Kept]) -> Awaitable[None] | None:
        reachable = self.locate()
        return reachable.run(partial(_insert, reachable.connection, rows_of(kept)))

    def on_commit(self, action: Callable[[], object]) -> None:
        """Call ``action`` after the commit. Django logs its errors by function name, which a ``partial`` lacks."""
        reachable = self.locate()
        reachable.run_blocking(lambda: reachable.connection.on_commit(lambda: action(), robust=True))


def outbox_of_transaction() -> TransactionOutbox | None:
    """Return the outbox of ``TQ_OUTBOX`` if the caller is inside a transaction of that database."""
    alias = alias_here()
    reachable = None if alias is None else _transaction_of(alias)
    return None if alias is None or reachable is None else TransactionOutbox(alias, lambda: reachable)


def outbox_of_connection(connection: Any) -> TransactionOutbox:
    """Return the outbox for an explicit ``outbox(connection)`` block."""
    track_connections()
    alias = connection.alias
    if isinstance(connection, ConnectionProxy) or (alias in connections and connections[alias] is connection):
        return TransactionOutbox(alias, lambda: _transaction_of(alias) or Reachable(connections[alias]))
    return TransactionOutbox(alias, lambda: Reachable(connection))


def switch_on() -> None:
    track_connections()
    if outbox_of_transaction not in ALWAYS:
        ALWAYS.append(outbox_of_transaction)


def _transaction_of(alias: str) -> Reachable | None:
    return next((one for one in reachable_connections(alias) if _is_in_transaction(one.connection)), None)


def _is_in_transaction(connection: Any) -> bool:
    """Detect ``atomic()`` and ``set_autocommit(False)``.

    A database configured with ``AUTOCOMMIT = False`` needs ``atomic()``, because nothing guarantees a commit otherwise.
    """
    if connection.in_atomic_block:
        return True
    return connection.connection is not None and not connection.autocommit and connection.settings_dict["AUTOCOMMIT"]


def _insert(connection: Any, rows: Rows) -> None:
    insert_with_cursor(connection, rows)
    if RUNNING and connection.in_atomic_block:
        connection.on_commit(wake)
