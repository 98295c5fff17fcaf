"""The outbox of a project without a ``TQ_OUTBOX`` setting. A commit hook sends its rows, and workers relay the rest.

A row is inserted with the relay's mark for "possibly sent", which saves a write before the hook's request. The hook
deletes the rows that the brokers have accepted, and removes the mark from those that have certainly not reached them.
A row has its task's ID, so it is harmless if a relay sends it too.
"""

from __future__ import annotations

from collections.abc import Awaitable, Collection, Iterator
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet

import attrs
from django.apps import apps
from django.conf import settings
from django.db import DEFAULT_DB_ALIAS, Error, connections, transaction
from django.db.models.signals import pre_migrate

from tq.calls.interfaces import AppInterface
from tq.client.operations.outbox import OutboxEntry, read_row
from tq.client.operations.outbox_search import Target
from tq.client.unknown_outcome import is_outcome_unknown
from tq.contrib.django.async_transactions import ConnectionHandle, call_with_connection, find_atomic_block
from tq.contrib.django.commit_outbox import send_request, split_into_requests
from tq.contrib.django.outbox import MIGRATE_REMEDY, get_outbox_alias, wake_relays
from tq.contrib.django.real_brokers import is_testing
from tq.contrib.outbox.inserts import COLUMNS, Rows, build_rows, explain_missing_table
from tq.errors import BrokerUnavailable, ProtocolError, TqError
from tq.system import RealClock
from tq.util.submission_log import get_submission_logger

SEND_TIMEOUT_S: Final = 1.0
OUTAGE_MS: Final = 5_000
"""How long commits leave their rows to the relays after the brokers have not responded, instead of waiting again."""
OLDER_ROWS_MAX: Final = 200
"""The most rows that a commit searches for its keys. With a longer backlog, a task that has a key joins the backlog."""
_INSERTED_ROWS_MAX: Final = 100

log: Final = get_submission_logger("tq.outbox")
_UNAVAILABLE_UNTIL_MS: Final[WeakKeyDictionary[AppInterface, int]] = WeakKeyDictionary()
_MIGRATING: Final[WeakSet[Any]] = WeakSet()  # The connections on which `migrate` is running.
_PAGE_ROWS: Final = 200


def has_default_outbox() -> bool:
    """Return whether the project leaves ``TQ_OUTBOX`` unset, and has a database to which ``migrate`` adds the table."""
    return (
        not hasattr(settings, "TQ_OUTBOX")
        and apps.is_installed("tq.contrib.django")
        and connections.settings[DEFAULT_DB_ALIAS]["ENGINE"] != "django.db.backends.dummy"
        and not is_testing()
    )


def get_relayed_alias() -> str | None:
    """Return the alias of the database whose outbox the project's workers relay, or None."""
    return DEFAULT_DB_ALIAS if has_default_outbox() else get_outbox_alias()


def find_default_outbox(app: AppInterface) -> DefaultOutbox | None:
    """Return the outbox for the tasks of a backend's ``app``, if the caller is in a transaction that should use it."""
    if not getattr(app, "has_backend", False) or (handle := find_atomic_block()) is None:
        return None  # Only a backend's workers relay.
    if not has_default_outbox() or app.has_client_override:
        return None
    # In a new database, a project's data migration can run before the migration that creates the table.
    if handle.connection in _MIGRATING and "tq_outbox" not in handle.connection.introspection.table_names():
        return None
    return DefaultOutbox(app, handle)


def note_migration(signal: Any, using: str, **_: Any) -> None:
    """Receive ``pre_migrate`` and ``post_migrate``."""
    (_MIGRATING.add if signal is pre_migrate else _MIGRATING.discard)(connections[using])


@attrs.frozen
class DefaultOutbox:
    app: AppInterface
    handle: ConnectionHandle

    def write(self, entries: list[OutboxEntry]) -> Awaitable[None] | None:
        return self.handle.run(partial(self._insert, entries))

    def _insert(self, entries: list[OutboxEntry]) -> None:
        connection, rows = self.handle.connection, build_rows(entries)
        if connection.needs_rollback:  # A log handler may submit a task while the transaction is failing.
            return
        with explain_missing_table(MIGRATE_REMEDY), connection.cursor() as cursor:
            seqs = list(_insert_marked(connection, cursor, rows))

        def submit_tq_tasks() -> None:  # Django logs a hook's error with the hook's name.
            try:
                _Delivery(self.app, connection, seqs).run(entries)
            except Error as error:
                log.info("tq: a worker will finish sending the rows of this commit, after a database error: %s", error)

        connection.on_commit(submit_tq_tasks, robust=True)


def _insert_marked(connection: Any, cursor: Any, rows: Rows) -> Iterator[int]:
    """Insert the rows as possibly sent, and yield their numbers. The ORM would use the current thread's connection."""
    can_return = connection.features.can_return_rows_from_bulk_insert
    size, created = _INSERTED_ROWS_MAX if can_return else 1, COLUMNS.index("created_ms")
    for start in range(0, len(rows), size):
        part = rows[start : start + size]
        placeholders = ", ".join([f"({'%s, ' * len(COLUMNS)}%s)"] * len(part))
        cursor.execute(
            f"INSERT INTO tq_outbox ({', '.join(COLUMNS)}, sent_ms) VALUES {placeholders}"
            + (" RETURNING seq" if can_return else ""),
            [value for row in part for value in (*row, row[created])],
        )
        if can_return:
            yield from sorted(seq for (seq,) in cursor.fetchall())
        else:
            yield connection.ops.last_insert_id(cursor, "tq_outbox", "seq")


class _Delivery:
    """One attempt to send the committed rows of one submission, which have the numbers ``seqs``."""

    def __init__(self, app: AppInterface, connection: Any, seqs: list[int]) -> None:
        self._app, self._connection = app, connection
        self._untried = seqs
        self._delivered: list[int] = []
        self._unsent: list[int] = []

    def run(self, entries: list[OutboxEntry]) -> None:
        is_available = RealClock().monotonic_ms() >= _UNAVAILABLE_UNTIL_MS.get(self._app, 0)
        if is_available and not self._may_overtake(entries):
            for request in split_into_requests(entries):
                if not self._send(request):
                    break  # The following rows must not overtake those that are left.
        self._update("DELETE FROM tq_outbox", self._delivered)
        self._update("UPDATE tq_outbox SET sent_ms = NULL", self._unsent + self._untried)
        if len(self._delivered) < len(entries):
            wake_relays()

    def _may_overtake(self, entries: list[OutboxEntry]) -> bool:
        if not (keys := {key for entry in entries for key in _list_keys(entry.data)}):
            return False
        with self._connection.cursor() as cursor:
            cursor.execute(
                f"SELECT data FROM tq_outbox WHERE error IS NULL AND seq < %s ORDER BY seq LIMIT {OLDER_ROWS_MAX}",
                [self._untried[0]],
            )
            older = [bytes(data) for (data,) in cursor.fetchall()]
        return len(older) == OLDER_ROWS_MAX or any(not keys.isdisjoint(_list_keys(data)) for data in older)

    def _send(self, entries: list[OutboxEntry]) -> bool:
        """Send one request, and return whether all of its rows were delivered."""
        seqs, self._untried = self._untried[: len(entries)], self._untried[len(entries) :]
        try:
            errors = send_request(self._app, entries, SEND_TIMEOUT_S)
        except TqError as error:
            if isinstance(error, BrokerUnavailable):
                _UNAVAILABLE_UNTIL_MS[self._app] = RealClock().monotonic_ms() + OUTAGE_MS
            errors = [error] * len(entries)
        for seq, failure in zip(seqs, errors, strict=True):
            if failure is None:
                self._delivered.append(seq)
            elif not is_outcome_unknown(failure) and not isinstance(failure, ProtocolError):
                self._unsent.append(seq)
        left = next(((entry, failure) for entry, failure in zip(entries, errors, strict=True) if failure), None)
        if left is not None:
            log.warning("tq: task %s stays in the outbox until a worker relays it: %s", left[0].type, left[1])
        return left is None

    def _update(self, statement: str, seqs: list[int]) -> None:
        if seqs:
            with self._connection.cursor() as cursor:
                cursor.execute(f"{statement} WHERE seq IN ({', '.join(map(str, seqs))})")


def _list_keys(data: bytes) -> Iterator[tuple[str, str]]:
    """Yield the keys of a row's tasks that make the order of submissions matter."""
    for spec in read_row(data)[0]:
        if spec.order_key is not None:
            yield "order", spec.order_key
        if spec.unique is not None:
            yield "unique", spec.unique[0]
        if spec.debounce is not None:
            yield "debounce", spec.debounce[0]


# ---- Searching for the tasks that a caller wants to cancel ----


def find_in_outbox(targets: Collection[Target]) -> set[Target] | None:
    """Return those of the IDs and unique keys that unsent rows have, or None if the project has no outbox."""
    if (alias := get_relayed_alias()) is None:
        return None

    def search(connection: Any) -> set[Target]:
        # A failed query must not break the caller's transaction.
        with transaction.atomic(using=alias) if connection.in_atomic_block else nullcontext():
            return set(targets).intersection(_list_targets(connection))

    with suppress(Error):  # The brokers' answer stands, as it does for an outbox that tq cannot see.
        return call_with_connection(alias, search)
    return None


def _list_targets(connection: Any) -> Iterator[Target]:
    after = 0
    while True:
        with connection.cursor() as cursor:
            query = f"SELECT seq, data FROM tq_outbox WHERE error IS NULL AND seq > %s ORDER BY seq LIMIT {_PAGE_ROWS}"
            cursor.execute(query, [after])
            rows = cursor.fetchall()
        for _seq, data in rows:
            specs, group_ids = read_row(bytes(data))
            yield from group_ids
            yield from (spec.id for spec in specs)
            yield from (spec.unique[0] for spec in specs if spec.unique)
        if len(rows) < _PAGE_ROWS:
            return
        after = rows[-1][0]
