"""The outbox of a project without a ``TQ_OUTBOX`` setting. A commit hook sends its rows, and workers relay the rest.

A row is inserted with the relay's mark for "possibly sent", which saves a write before the hook's request. It has its
task's ID, so it is harmless if a relay sends it too.

A transaction that cannot write, or that belongs to another database, keeps its tasks in memory instead. They become
rows only if the brokers do not accept them after the commit.
"""

from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import nullcontext, suppress
from functools import partial
from threading import get_ident
from typing import Any, Final
from weakref import WeakSet

import attrs
from django.apps import apps
from django.conf import settings
from django.db import DEFAULT_DB_ALIAS, Error, connections, transaction
from django.db.models.signals import pre_migrate

from tq.calls.interfaces import AppInterface
from tq.client.operations.outbox import OutboxEntry, read_row
from tq.client.operations.outbox_search import Target
from tq.contrib.django import outbox_table
from tq.contrib.django.async_transactions import ConnectionHandle, call_with_connection
from tq.contrib.django.commit_hooks import after_commit
from tq.contrib.django.commit_outbox import submit_on_commit
from tq.contrib.django.delivery import send_or_store, send_rows
from tq.contrib.django.outbox import TransactionOutbox, get_outbox_alias
from tq.contrib.django.real_brokers import is_testing
from tq.contrib.outbox.database import is_missing_table
from tq.model.owners import owner_of, owner_tag
from tq.model.task_spec import Spec
from tq.system import RealClock

_MIGRATING: Final[WeakSet[Any]] = WeakSet()  # The connections on which `migrate` is running.


def has_default_outbox() -> bool:
    """Return whether the project leaves ``TQ_OUTBOX`` unset, and has a database to which ``migrate`` adds the table."""
    return (
        not hasattr(settings, "TQ_OUTBOX")
        and apps.is_installed("tq.contrib.django")
        and connections.settings[DEFAULT_DB_ALIAS]["ENGINE"] != "django.db.backends.dummy"
        and connections[DEFAULT_DB_ALIAS].vendor not in outbox_table.UNSUPPORTED_VENDORS
        and not is_testing()
    )


def get_relayed_alias() -> str | None:
    """Return the alias of the database whose outbox the project's workers relay, or None."""
    return DEFAULT_DB_ALIAS if has_default_outbox() else get_outbox_alias()


def find_storage_alias(app: AppInterface) -> str | None:
    """Return the database in which the app's tasks can wait for a relay, or None. Only a backend's workers relay."""
    if not getattr(app, "uses_outbox", False) or app.has_client_override or is_testing():
        return None
    return get_relayed_alias()


def find_default_outbox(app: AppInterface, transactions: list[ConnectionHandle]) -> DefaultOutbox | None:
    """Return the outbox for the tasks that a backend's ``app`` submits in these transactions, if it should use one."""
    if not transactions or (alias := find_storage_alias(app)) is None:
        return None
    # In a new database, a project's data migration can run before the migration that creates the table.
    connection = transactions[0].connection
    if connection in _MIGRATING and "tq_outbox" not in connection.introspection.table_names():
        return None
    return DefaultOutbox(app, alias, transactions)


def with_sender(outbox: TransactionOutbox, app: AppInterface) -> TransactionOutbox:
    """Let the outbox of a ``TQ_OUTBOX`` alias send the app's tasks after a transaction that could not store them."""
    return outbox if find_storage_alias(app) is None else attrs.evolve(outbox, fall_back=partial(send_or_store, app))


def note_migration(signal: Any, using: str, **_: Any) -> None:
    """Receive ``pre_migrate`` and ``post_migrate``."""
    (_MIGRATING.add if signal is pre_migrate else _MIGRATING.discard)(connections[using])


@attrs.frozen
class DefaultOutbox:
    """The outbox for one call that submits tasks in ``transactions``. Its table is in the database ``alias``.

    Attributes:
        after_sending: The functions to call after the commit's attempt to send the tasks.
    """

    app: AppInterface
    alias: str
    transactions: list[ConnectionHandle]
    after_sending: list[Callable[[], None]] = attrs.Factory(list)

    def write(self, entries: list[OutboxEntry]) -> Awaitable[None] | None:
        return self.transactions[0].run(partial(self._write, entries, RealClock().wall_ms(), get_ident()))

    def _write(self, entries: list[OutboxEntry], created_ms: int, caller: int) -> None:
        enclosing = [handle.connection for handle in self.transactions]
        if any(each.needs_rollback for each in enclosing):  # A log handler may submit a task in a failing transaction.
            return
        connection, seqs = enclosing[0], None
        if connection.alias == self.alias:
            seqs = outbox_table.insert_if_writable(connection, entries, created_ms, is_marked=True, is_numbered=True)

        def submit_tq_tasks() -> None:  # Django logs a hook's error with the hook's name.
            if seqs is None:
                send_or_store(self.app, self.alias, entries, created_ms)
            else:
                send_rows(self.app, connection, entries, created_ms, seqs)
            for action in self.after_sending:
                action()

        if seqs is None:
            submit_on_commit(self.transactions, submit_tq_tasks, [(entry.type, entry.id) for entry in entries], caller)
        else:
            after_commit(enclosing, submit_tq_tasks, undo=partial(outbox_table.withdraw, connection, seqs))


# ---- Searching for the tasks that a caller wants to cancel or erase ----


def find_in_outbox(targets: Collection[Target]) -> set[Target] | None:
    """Return those of the IDs and unique keys that unsent rows have, or None if the project has no outbox."""
    with suppress(Error):  # The brokers' answer stands, as it does for an outbox that tq cannot see.
        return _read_outbox(lambda connection: set(targets).intersection(_list_targets(connection, targets)))
    return None


def find_owned(owner: str) -> list[Spec] | None:
    """Return the owner's tasks in unsent rows, or None if the project has no outbox.

    Raises the database's error, because an erasure must not guess.
    """

    def read(connection: Any) -> list[Spec]:
        rows = outbox_table.search(connection, [owner_tag(owner)])
        return [spec for _created_ms, data in rows for spec in read_row(data)[0] if owner_of(spec.tags) == owner]

    try:
        return _read_outbox(read)
    except Error as error:
        if not is_missing_table(error):
            raise
    return None


def _read_outbox[T](read: Callable[[Any], T]) -> T | None:
    """Call ``read`` with a connection to the outbox's database, or return None if the project has no outbox."""
    if (alias := get_relayed_alias()) is None:
        return None

    def read_safely(connection: Any) -> T:
        # A failed query must not break the caller's transaction.
        with transaction.atomic(using=alias) if connection.in_atomic_block else nullcontext():
            return read(connection)

    return call_with_connection(alias, read_safely)


def _list_targets(connection: Any, wanted: Collection[Target]) -> Iterator[Target]:
    for _created_ms, data in outbox_table.search(connection, wanted):
        specs, group_ids = read_row(data)
        yield from group_ids
        yield from (spec.id for spec in specs)
        yield from (spec.unique[0] for spec in specs if spec.unique)
