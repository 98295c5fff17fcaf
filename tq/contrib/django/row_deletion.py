"""Deletes the outbox rows that a commit has delivered, without delaying the response if that is safe.

A row that outlives its submission is sent again by a relay. That happens if the process dies, if the request takes
seconds, or if the database loses the deletion. The brokers recognize the task by its ID, even after its purge. Rows
that a repeat or a longer stay could affect are deleted immediately and durably instead.
"""

import threading
from typing import Any, Final

from django.core.signals import request_finished, request_started
from django.db import Error, close_old_connections

from tq.client.operations.outbox import OutboxEntry
from tq.contrib.django import outbox_table
from tq.contrib.django.async_transactions import is_autocommit
from tq.model.owners import owner_of
from tq.util.submission_log import get_submission_logger

POSTPONED_MAX: Final = 20
"""The most deletions that wait for the end of one request."""
_DELETE: Final = "DELETE FROM tq_outbox"
_WITHOUT_SYNC: Final = " AND set_config('synchronous_commit', 'off', true) IS NOT NULL"

type _Rows = tuple[Any, list[int], int]
"""A connection, and the numbers and the creation time of rows."""


class _Request(threading.local):
    postponed: list[_Rows] | None = None  # None unless this thread is serving a request.


_REQUEST: Final = _Request()


def watch_requests() -> None:
    """Receive Django's request signals. This is idempotent."""
    request_started.connect(_begin_request)
    # Receivers run in the order of their connection, and the deletions need the database connection.
    closes_connections = request_finished.disconnect(close_old_connections)
    request_finished.connect(_end_request)
    if closes_connections:
        request_finished.connect(close_old_connections)


def delete_delivered(connection: Any, entries: list[OutboxEntry], seqs: list[int], created_ms: int) -> None:
    """Delete the rows ``seqs``, which belong to some of the entries, now or after the current request's response."""
    # A late deletion could make the client's next request fail on SQLite's lock, and needs autocommit.
    can_wait = connection.vendor != "sqlite" and connection.settings_dict["AUTOCOMMIT"] and is_autocommit(connection)
    if not (can_wait and all(map(_may_outlive_submission, entries))):
        outbox_table.change_rows(connection, _DELETE, seqs)
    elif (postponed := _REQUEST.postponed) is not None and len(postponed) < POSTPONED_MAX:
        postponed.append((connection, seqs, created_ms))
    else:
        _delete(connection, seqs, created_ms)


def _may_outlive_submission(entry: OutboxEntry) -> bool:
    return not any(outbox_table.list_keys(entry.specs)) and not any(  # It would block later tasks with that key.
        spec.idempotency_key is not None  # The submission may have resolved to a task with another ID.
        or spec.promise  # A promise with a key leaves no tombstone.
        or owner_of(spec.tags) is not None  # An erasure would wait for the row.
        or (spec.delay_ms or spec.expires_in_ms or spec.deadline_ms)  # A repeat has other times, and so conflicts.
        for spec in entry.specs
    )


def _delete(connection: Any, seqs: list[int], created_ms: int) -> None:
    if is_autocommit(connection):  # The application's own transaction must keep its sync.
        # After a failover, or in another tenant's schema, other rows can have the same numbers.
        condition = f" AND created_ms = {created_ms}" + _WITHOUT_SYNC * (connection.vendor == "postgresql")
        outbox_table.change_rows(connection, _DELETE, seqs, condition)


def _begin_request(**_: Any) -> None:
    _REQUEST.postponed = []


def _end_request(**_: Any) -> None:
    postponed, _REQUEST.postponed = _REQUEST.postponed, None
    try:
        for rows in postponed or ():
            _delete(*rows)
    except Error as error:
        get_submission_logger("tq.outbox").info("tq: a worker will delete the sent rows of this request: %s", error)
