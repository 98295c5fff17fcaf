"""The operations of ``tq outbox`` and ``manage.py tq_outbox``: show the status, retry or drop rows, and run a relay."""

import re
import signal
from collections.abc import Mapping
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Final

import attrs

from tq.client.sync_client import Client
from tq.contrib.outbox.database import Backlog, Database, measure_backlog, use_database
from tq.contrib.outbox.destinations import RECHECK_MS, Destinations, split_type
from tq.contrib.outbox.redact_urls import quote_safely
from tq.contrib.outbox.relay import Relay, log
from tq.contrib.outbox.relay_lease import LEASE_MS
from tq.contrib.outbox.rows import escape_unprintable
from tq.errors import ConfigError, NotFound
from tq.observability import log_setup
from tq.system import RealClock

SHOWN_MAX: Final = 100
"""The most rejected rows that a report lists."""
CHANGED_MAX: Final = 1_000
"""The most rows that one transaction retries or drops, which keeps it well within the statement timeout."""
SIGNAL_POLL_S: Final = 1.0
ALL: Final = 0
"""Selects all rejected rows. Row numbers start at 1."""
RECENT_MS: Final = RECHECK_MS + LEASE_MS
"""A relay that skips a row takes the lease only when it checks that row again, which it does within this time."""


@attrs.frozen
class RejectedRow:
    row: int
    task: str
    type: str
    queue: str
    created_at: float
    error: str


@attrs.frozen
class OutboxStatus:
    """The status of an outbox.

    Attributes:
        waiting: the number of rows that wait to be sent. The oldest has waited for ``oldest`` seconds.
        refused: the number of rejected rows. ``rows`` lists the first of them.
        relay: the relay that is sending, if any.
        recent_relay: the relay that is sending, or that has just tried to send and has not been shut down.
        brokers: the broker addresses for which the oldest waiting row was submitted, if it records them.
    """

    waiting: int
    oldest: float
    refused: int
    rows: list[RejectedRow]
    relay: str | None
    recent_relay: str | None
    brokers: str | None

    @property
    def backlog(self) -> Backlog:
        return Backlog(self.waiting, self.oldest)

    def format(self) -> str:
        """Return the status as text: a summary line, and then one line for each listed row that was rejected."""
        relay_note = f". Active relay: {self.relay}" if self.relay else ""
        lines = [f"{self.backlog}, {self.refused:,} rejected{relay_note}"]
        lines += [f"row {row.row}: {row.type} {row.task}: {row.error}" for row in self.rows]
        if self.oldest * 1000 > LEASE_MS:
            if self.recent_relay is None:
                lines.append(
                    "No relay is sending the waiting tasks. If one is running, check its log, because it may be "
                    "waiting for the brokers. Otherwise, run this command without `--status` to start one."
                )
            elif self.relay is None:
                lines.append(f"Relay {self.recent_relay} is not sending the waiting tasks. Its log shows why.")
            if self.brokers:
                lines.append(f"The oldest row {describe_brokers(self.brokers)}.")
        if self.rows:
            lines.append("Use `--retry ROW` to send a rejected row again, or `--drop ROW` to delete it.")
        return "\n".join(lines)


def describe_brokers(brokers: str) -> str:
    """Return the end of a sentence about a waiting row that was submitted for these addresses."""
    return (
        f"was submitted for the brokers {brokers}, and only a relay for that cluster sends it. If those are the wrong "
        "brokers, correct them in the submitting program. If a new cluster has replaced that one, use `--adopt`"
    )


def parse_row_option(option: str, text: str | None) -> int | None:
    """Parse the value of ``--retry`` or ``--drop``: a row number, or "all", which gives the constant ``ALL``.

    Return None if the option was not given. Raises ConfigError if the value is invalid.
    """
    if text is None:
        return None
    if text == "all":
        return ALL
    # A row number is positive and has at most 18 digits, so that it fits in a 64-bit column.
    if not re.fullmatch(r"0*[1-9][0-9]{0,17}", text.strip()):
        raise ConfigError(f"invalid {option} {quote_safely(text)}: use a row number from `--status`, or `all`")
    return int(text)


def check_options(actions: Mapping[str, bool], log_level: str, log_format: str) -> None:
    """Raise ConfigError if more than one of ``actions`` was chosen, or a log option is invalid."""
    chosen = [option for option, is_chosen in actions.items() if is_chosen]
    if len(chosen) > 1:
        raise ConfigError(f"{' and '.join(chosen)} cannot be combined. Run the command once for each")
    for option, value, choices in (
        ("--log-level", log_level, log_setup.LEVELS),
        ("--log-format", log_format, log_setup.FORMATS),
    ):
        if value not in choices:
            raise ConfigError(f"invalid {option} {quote_safely(value)}: use one of {', '.join(choices)}")


def read_status(database: Database) -> OutboxStatus:
    """Read the status. Raises ConfigError if the database is unavailable or has no outbox tables."""
    with use_database(database), database.read_only():
        backlog = measure_backlog(database)
        rows = database.run(
            "SELECT seq, task, type, queue, created_ms, error FROM tq_outbox WHERE error IS NOT NULL "
            f"ORDER BY seq LIMIT {SHOWN_MAX}"
        )
        oldest_rows = database.run("SELECT type FROM tq_outbox WHERE error IS NULL ORDER BY seq LIMIT 1")
        active_relay, recent_relay = find_relay(database), find_relay(database, RECENT_MS)
    rejected_rows = [
        RejectedRow(
            seq,
            escape_unprintable(task),
            escape_unprintable(split_type(str(task_type))[0]),  # The column also holds broker addresses.
            escape_unprintable(queue),
            _to_seconds(created_ms),
            escape_unprintable(error),
        )
        for seq, task, task_type, queue, created_ms, error in rows
    ]
    brokers = next((read_brokers(type_column) for (type_column,) in oldest_rows), None)
    return OutboxStatus(
        backlog.count, backlog.oldest_s, backlog.rejected, rejected_rows, active_relay, recent_relay, brokers
    )


def find_relay(database: Database, within_ms: int = 0) -> str | None:
    """Return the relay that holds the lease, or has held it that recently. The caller opens the transaction."""
    query = "SELECT holder FROM tq_outbox_relay WHERE id = 1 AND until_ms > ?"
    holders = database.run(query, RealClock().wall_ms() - within_ms)
    return next((escape_unprintable(name) for (name,) in holders), None)


def read_brokers(type_column: object) -> str | None:
    return escape_unprintable(split_type(str(type_column))[1]) or None


def _to_seconds(created_ms: object) -> float:
    return created_ms / 1000 if isinstance(created_ms, int) else 0.0  # The row may be corrupt.


def retry(database: Database, row: int) -> int:
    """Send rejected outbox rows again by clearing their errors, and return the number of rows that were changed.

    ``row`` is a row number, or ``ALL`` for all rejected rows. Raises NotFound or ConfigError.
    """
    return _change_rejected_rows(database, "UPDATE tq_outbox SET error = NULL, sent_ms = NULL", row)


def drop(database: Database, row: int) -> int:
    """Delete rejected outbox rows, and return how many were deleted.

    ``row`` is a row number, or ``ALL`` for all rejected rows. Raises NotFound or ConfigError.
    """
    return _change_rejected_rows(database, "DELETE FROM tq_outbox", row)


def adopt(database: Database, client: Client) -> str:
    """Assign the rows for the client's addresses to its cluster, and describe the result. Raises TqError."""
    with use_database(database):
        addresses = escape_unprintable(", ".join(Destinations(database).adopt(client)))
    return f"the rows for {addresses} now belong to cluster {client.cluster_id}"


def _change_rejected_rows(database: Database, sql: str, row: int) -> int:
    """Run the UPDATE or DELETE statement ``sql`` on the selected rows in batches, and return their number."""
    count = 0
    condition = "error IS NOT NULL" + ("" if row == ALL else f" AND seq = {row:d}")
    remaining = condition
    with use_database(database):
        while True:
            with database.transaction():
                batch = database.run(f"SELECT seq FROM tq_outbox WHERE {remaining} ORDER BY seq LIMIT {CHANGED_MAX}")
                if not batch:
                    break
                database.run(f"{sql} WHERE {condition} AND seq IN ({', '.join(str(seq) for (seq,) in batch)})")
            count += len(batch)
            # Continue after this batch. A row that was just retried may be rejected again immediately, and must not be
            # selected a second time.
            remaining = f"{condition} AND seq > {batch[-1][0]}"
    if row != ALL and not count:
        raise NotFound(f"row {row} does not exist or was not rejected. `--status` lists the rejected rows")
    return count


def serve(relay: Relay, log_level: str, log_format: str) -> None:
    """Run a relay, which sends the tasks in the outbox table to the broker, until SIGTERM or Ctrl-C."""
    log_setup.configure(log_level, log_format)
    log.setLevel(log_setup.LEVELS[log_level])
    signals: SimpleQueue[int] = SimpleQueue()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda received, _frame: signals.put(received))
    # The relay runs in a background thread, while this thread only waits for a signal. Python runs signal handlers only
    # in the main thread, so a database call that blocked here would delay the shutdown.
    with relay:
        while True:
            with suppress(Empty):  # On Windows, Ctrl-C cannot interrupt the wait, so it is handled at the timeout.
                signals.get(timeout=SIGNAL_POLL_S)
                return
