"""Sends the tasks of a transaction right after its commit, and leaves those that no broker accepts to the relays."""

import enum
from contextlib import suppress
from functools import partial
from itertools import groupby
from typing import Any, Final
from weakref import WeakKeyDictionary

from django.db import Error

from tq.calls.interfaces import AppInterface
from tq.client.operations.outbox import OutboxEntry
from tq.client.unknown_outcome import is_outcome_unknown
from tq.contrib.django import outbox_table
from tq.contrib.django.async_transactions import call_in_autocommit
from tq.contrib.django.commit_outbox import send_or_report, send_request, split_into_requests
from tq.contrib.django.outbox import store
from tq.contrib.django.row_deletion import delete_delivered
from tq.contrib.outbox.cluster_records import ClusterRecords, list_addresses
from tq.contrib.outbox.postgresql import execute
from tq.contrib.outbox.relay import wake_relays
from tq.contrib.outbox.rows import count_waited_ms
from tq.errors import BrokerUnavailable, Conflict, ProtocolError, TqError
from tq.system import RealClock
from tq.util.submission_log import get_submission_logger

SEND_TIMEOUT_S: Final = 1.0
OUTAGE_MS: Final = 5_000
"""How long commits leave their tasks to the relays after the brokers have not responded, instead of waiting again."""
OLDER_ROWS_MAX: Final = 200
"""The length of a backlog that a commit no longer searches for its keys. A task that has a key then joins it."""

log: Final = get_submission_logger("tq.outbox")
_UNAVAILABLE_UNTIL_MS: Final[WeakKeyDictionary[AppInterface, int]] = WeakKeyDictionary()
_INTRODUCED: Final[WeakKeyDictionary[AppInterface, str]] = WeakKeyDictionary()  # The cluster ID that each has offered.


class _Outcome(enum.Enum):
    DELIVERED = enum.auto()
    UNSENT = enum.auto()
    UNKNOWN = enum.auto()


def is_in_outage(app: AppInterface) -> bool:
    return RealClock().monotonic_ms() < _UNAVAILABLE_UNTIL_MS.get(app, 0)


def note_failure(app: AppInterface, error: TqError) -> None:
    if isinstance(error, BrokerUnavailable):
        _UNAVAILABLE_UNTIL_MS[app] = RealClock().monotonic_ms() + OUTAGE_MS


def may_have_arrived(error: TqError) -> bool:
    return is_outcome_unknown(error) or isinstance(error, ProtocolError)


def send_rows(app: AppInterface, connection: Any, entries: list[OutboxEntry], created_ms: int, seqs: list[int]) -> None:
    """Send the marked rows ``seqs``. Delete those that were delivered, and unmark those that certainly were not."""
    try:
        must_wait = is_in_outage(app) or _may_overtake(connection, entries, seqs[0])
        outcomes = [_Outcome.UNSENT] * len(entries) if must_wait else _send(app, entries, created_ms)
        delivered, unsent = (
            [seq for seq, outcome in zip(seqs, outcomes, strict=True) if outcome is wanted]
            for wanted in (_Outcome.DELIVERED, _Outcome.UNSENT)
        )
        delete_delivered(connection, entries, delivered, created_ms)
        outbox_table.change_rows(connection, "UPDATE tq_outbox SET sent_ms = NULL", unsent)
    except Error as error:
        log.info("tq: a worker will finish sending the rows of this commit, after a database error: %s", error)
        return
    if len(delivered) < len(entries):
        wake_relays()
    if delivered:
        introduce_cluster(app, connection.alias)


def send_or_store(app: AppInterface, alias: str, entries: list[OutboxEntry], created_ms: int) -> None:
    """Send tasks that have no rows. Store those that must wait or were not accepted in the database ``alias``."""
    must_wait = is_in_outage(app)
    if not must_wait and (keys := _collect_keys(entries)):
        with suppress(Error):  # The tasks could not be stored either.
            must_wait = call_in_autocommit(alias, partial(outbox_table.find_oldest_with_key, keys=keys)) is not None
    outcomes = [_Outcome.UNSENT] * len(entries) if must_wait else _send(app, entries, created_ms)
    lost: list[OutboxEntry] = []
    for outcome, pairs in groupby(zip(outcomes, entries, strict=True), lambda pair: pair[0]):
        part = [entry for _outcome, entry in pairs]
        if outcome is not _Outcome.DELIVERED:
            try:
                store(alias, part, created_ms, is_marked=outcome is _Outcome.UNKNOWN)
            except Error as error:
                log.warning("tq: cannot store task %s in the outbox, so it is sent again: %s", part[0].type, error)
                lost += part
    if lost:
        send_or_report(app, lost)
    elif _Outcome.DELIVERED in outcomes:
        introduce_cluster(app, alias)


def introduce_cluster(app: AppInterface, alias: str) -> None:
    """Let the database remember the cluster that has just accepted a task, once per process."""
    cluster_id = app.client.cluster_id
    if cluster_id is None or _INTRODUCED.get(app) == cluster_id:
        return
    _INTRODUCED[app] = cluster_id

    def record(connection: Any) -> None:
        with connection.cursor() as cursor:
            records = ClusterRecords(lambda sql, *values: execute(cursor, sql, values), connection.vendor)
            records.add(cluster_id, list_addresses(app.client))

    try:
        call_in_autocommit(alias, record)
    except Error as error:  # A relay records it too.
        log.debug("tq: cannot record the cluster's ID in the outbox database: %s", error)


def _collect_keys(entries: list[OutboxEntry]) -> set[outbox_table.Key]:
    return {key for entry in entries for key in outbox_table.list_keys(entry.specs)}


def _may_overtake(connection: Any, entries: list[OutboxEntry], first_seq: int) -> bool:
    if not (keys := _collect_keys(entries)):
        return False
    with connection.cursor() as cursor:
        cursor.execute(
            f"SELECT sent_ms FROM tq_outbox WHERE error IS NULL AND seq < %s ORDER BY seq LIMIT {OLDER_ROWS_MAX}",
            [first_seq],
        )
        marks = [sent_ms for (sent_ms,) in cursor.fetchall()]
    if len(marks) == OLDER_ROWS_MAX and None in marks:  # Marked rows are no backlog: they may only await deletion.
        return True
    return bool(marks) and outbox_table.find_oldest_with_key(connection, keys, first_seq) is not None


def _send(app: AppInterface, entries: list[OutboxEntry], created_ms: int) -> list[_Outcome]:
    outcomes: list[_Outcome] = []
    for request in split_into_requests(entries):
        try:
            errors = send_request(app, request, SEND_TIMEOUT_S, count_waited_ms(created_ms, RealClock().wall_ms()))
        except TqError as error:
            note_failure(app, error)
            errors = [error] * len(request)
        outcomes += map(_classify, errors)
        if left := next(((entry, error) for entry, error in zip(request, errors, strict=True) if error), None):
            # After a long transaction, a conflict can mean that a relay was faster. The relay reports a real one.
            report = log.info if isinstance(left[1], Conflict) else log.warning
            report("tq: task %s stays in the outbox until a worker relays it: %s", left[0].type, left[1])
            break  # The following tasks must not overtake those that are left.
    return outcomes + [_Outcome.UNSENT] * (len(entries) - len(outcomes))


def _classify(error: TqError | None) -> _Outcome:
    if error is None:
        return _Outcome.DELIVERED
    return _Outcome.UNKNOWN if may_have_arrived(error) or isinstance(error, Conflict) else _Outcome.UNSENT
