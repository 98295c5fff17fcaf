"""The relay sends committed outbox rows to the brokers and deletes the rows that the brokers accepted.

A batch has three steps: mark the rows in a transaction, send them, and delete them in the transaction that marks
the next batch. If a relay dies between two steps, the next relay sends the same rows again. The rows contain the task
IDs, so the brokers recognize the duplicates.

- **Order.** A batch consists of the oldest rows and is sent in row order. Two concurrent relays are therefore harmless.
  The lease in ``tq_outbox_relay`` only saves work, and clock skew cannot break anything.
- **A full queue** blocks only its own rows. All of them are skipped for a while, which preserves their order.
- **A rejected or corrupt row** stays in the table with its error.
- **Brokers remember a task for a limited time.** A row that was marked before that time may have run, so an operator
  must decide if the brokers do not know it. For that reason no row is marked while the brokers are unavailable, and a
  mark is removed if the row was certainly not sent.

Two alternatives were rejected. Locking rows while they are sent keeps a transaction open during a broker outage, which
blocks VACUUM, and relays that share rows lose their order. Waking the relay with NOTIFY takes a server-wide lock in
each of the application's commits and rules out two-phase commit, so the relay polls. It polls fastest just after it
has sent rows, and slows down gradually while it finds none. While the table is empty, only one of several equivalent
relays polls it (``polling_lease.py``). That relay also reports the table's state to the brokers.
"""

import logging
import math
import os
import socket
import threading
import traceback
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import cache
from itertools import takewhile
from types import TracebackType
from typing import Any, Final, Self

import attrs

from tq.client.models import Submitted
from tq.client.operations.outbox import (
    is_atomic_batch,
    is_independent,
    memory_window_ms,
    read_row,
    report_outbox,
    send,
    send_independent,
)
from tq.client.operations.submits import find_rejection_cause
from tq.client.sync_client import Client, client_method
from tq.client.unknown_outcome import is_outcome_unknown
from tq.contrib.outbox.batch_limit import BatchLimit
from tq.contrib.outbox.conflicts import (
    has_relative_times,
    is_obsolete,
    is_purged,
    repeats_replaced_task,
    with_existing_payloads,
)
from tq.contrib.outbox.database import Database, is_missing_table, measure_backlog, use_database
from tq.contrib.outbox.destinations import (
    RECHECK_MS,
    WITHOUT_PARENT_SQL,
    Destinations,
    read_parent,
    split_type,
    without_parent,
)
from tq.contrib.outbox.polling_lease import PollingLease
from tq.contrib.outbox.postgresql import DROP_TRIGGER, has_notify_trigger
from tq.contrib.outbox.redact_urls import quote_safely
from tq.contrib.outbox.relay_lease import HANDOVER_AFTER_MS, HOLDER_CHARS_MAX, IDLE_MS, LEASE_MS, Lease
from tq.contrib.outbox.rows import COLUMNS, Row, count_waited_ms, escape_unprintable
from tq.contrib.outbox.tables import open_database
from tq.errors import (
    Backpressure,
    BrokerUnavailable,
    ConfigError,
    Conflict,
    InvalidRequest,
    NotFound,
    PayloadTooLarge,
    PermissionDenied,
    ProtocolError,
    StaleFence,
    TqError,
    Unauthenticated,
    Unsupported,
)
from tq.limits import BATCH_TASKS_MAX
from tq.model.key_errors import is_key_conflict
from tq.system import RealClock, RealRandom
from tq.util.units import Seconds, as_seconds
from tq.worker.outbox_relay import OutboxReading

log = logging.getLogger("tq.outbox")

WORKFLOWS_IN_FLIGHT_MAX: Final = 100
SEND_TIMEOUT_S: Final = 5.0
"""The timeout of one broker request. It is shorter than the lease."""
POSTGRESQL_POLL_S: Final = 0.25
"""The longest polling interval on PostgreSQL, where programs rely on prompt delivery whatever ``every`` is."""
BUSY_POLL_S: Final = 0.01
QUIET_POLL_FRACTION: Final = 0.04
"""The polling interval as a fraction of the time since the relay last sent a row. It is at least ``BUSY_POLL_S``."""
HANDOVER_POLL_S: Final = 0.1
"""The longest polling interval while a relay waits for the lease that it has requested."""
MEASURE_INTERVAL_MS: Final = 5_000
"""The interval between two measurements, between two reports, and between two polls of a relay that stands by."""
MEASURE_INTERVAL_MS_MAX: Final = 60_000
MEASURE_TIME_FRACTION: Final = 0.01
"""The most time that a relay spends counting rows, because every relay counts them and a backlog can be huge."""
REPORT_TIMEOUT_S: Final = 1.5
RETRY_S: Final = 1.0
BACKOFF_S_MAX: Final = 5.0
STOP_S: Final = 8.0
"""How long a shutdown waits for the relay's thread. Docker kills a process 10 s after SIGTERM."""
FULL_QUEUE_BACKOFF_MS: Final = 1_000
FULL_QUEUE_BACKOFF_MS_MAX: Final = 8_000
"""How long a full queue is skipped. The time doubles with each rejection."""
LOG_INTERVAL_MS: Final = 60_000
"""The interval between two log lines about the same problem."""

RUNNING_RELAYS: Final[set[Relay]] = set()
"""The relay threads of this process, which a commit hook can wake."""

TASK_REJECTIONS: Final = (InvalidRequest, PayloadTooLarge, Unsupported, NotFound, StaleFence)
"""The errors that reject a whole request because of one of its tasks. Other errors are unrelated to the tasks."""

_send = client_method(send)
_send_independent = client_method(send_independent)
_fetch_deduplication_window_ms = client_method(memory_window_ms)
_report = client_method(report_outbox)


def wake_relays() -> None:
    for relay in list(RUNNING_RELAYS):
        relay.wake()


class Relay:
    """Sends the tasks in an outbox to the brokers. Call ``run``, or start a thread with ``with Relay(url, app):``.

    Any number of relays may run in any number of processes. One sends, and the others stand by. A relay logs failures
    of the database and the brokers to the logger ``tq.outbox`` and keeps retrying.

    Args:
        database: ``postgresql://...`` or ``sqlite:///...``.
        to: the ``App`` or ``Client`` whose brokers receive the tasks.
        every: the polling interval of an idle relay, in seconds. PostgreSQL is polled at least four times a second. A
            relay that has just sent rows polls more often.

    Raises:
        ConfigError: an argument is invalid, or no PostgreSQL driver is installed.
    """

    def __init__(self, database: str | Database, to: Any, *, every: Seconds = 1.0) -> None:
        every = as_seconds(every)
        self._database = database if isinstance(database, Database) else open_database(database)
        if not isinstance(to, Client) and "client" not in dir(to):  # Reading `App.client` would create the client.
            raise ConfigError(f"invalid relay target {quote_safely(to)}: `to` must be a tq.App or a tq.Client")
        if isinstance(every, bool) or not isinstance(every, int | float) or not 0 < every <= threading.TIMEOUT_MAX:
            raise ConfigError(
                f"invalid polling interval {quote_safely(every)}: `every` must be a positive number of seconds"
            )
        self._target = to
        self._poll_interval_s = min(every, POSTGRESQL_POLL_S) if self._database.is_postgresql else every
        self._clock = RealClock()
        # A unique name, under which this relay holds the lease in the database.
        self._name = f"{socket.gethostname()}-{os.getpid()}-{RealRandom().bytes(4).hex()}"[:HOLDER_CHARS_MAX]
        self._woken = threading.Event()
        self._stopped = threading.Event()
        self._thread: threading.Thread | None = None
        self._lease = Lease(self._database, self._name)  # Only the relay that holds this lease sends rows.
        # Whether the relay that holds the lease is skipping rows that this relay might send.
        self._is_holder_skipping_rows = False
        self._delivered: list[Row] = []  # The rows of the last batch that the brokers accepted, to be deleted.
        # The errors of the last batch that are still to be stored, by row number.
        self._rejected: dict[int, str] = {}
        # Rows that certainly did not reach the brokers, so their `sent_ms` must be cleared.
        self._certainly_unsent: list[Row] = []
        self._skipped_queues: dict[str, int] = {}  # Until when each queue is skipped, usually because it is full.
        self._skipped_rows: dict[int, int] = {}  # Until when single rows are left to other relays, by row number.
        self._last_sent_ms: int | None = None  # The monotonic time of the last batch that settled a row.
        # For how long each queue is skipped the next time that it is full.
        self._queue_backoff_ms: dict[str, int] = {}
        self._destinations = Destinations(self._database)  # Checks whether a row's addresses belong to this cluster.
        # The `type` values of rows for other clusters, and until when those rows are skipped.
        self._other_cluster_types: dict[str, int] = {}
        self._batch_limit = BatchLimit()
        self._broker_failures = 0  # consecutive failures
        self._is_failing = False
        self._is_schema_checked = False
        self._is_serializable = False  # Whether that is the database's default isolation level.
        self._is_idle = False  # Whether the last poll has found no row.
        # SQLite has no server to relieve, and a renewal's write lock could make the application's transactions fail.
        self._shares_polling = self._database.vendor != "sqlite" and self._poll_interval_s < MEASURE_INTERVAL_MS / 1000
        self._polling: PollingLease | None = None  # Created when the cluster has been identified.
        self._reading: OutboxReading | None = None
        self._measured_ms = self._next_reading_ms = 0
        self._next_check_in_ms = 0
        self._has_check_in_failed = False
        self._writer_grace_ms = 0
        self._logged_ms: dict[str, int] = {}  # when each recent problem was last logged

    # ---- starting and stopping -----------------------------------------------------------------------

    def run(self) -> None:
        """Send tasks in the calling thread until ``stop`` is called.

        Raises:
            ConfigError: the outbox tables do not exist at the start. Use ``start`` to wait for them instead.
        """
        self._run(needs_tables=True)

    def _run(self, *, needs_tables: bool = False) -> None:
        """Send batches until the relay is stopped, and then release its lease and database connection.

        With ``needs_tables``, missing outbox tables raise ConfigError on the first attempt. Later database errors are
        logged and retried.
        """
        log.info("outbox relay started: %s", self._name)
        try:
            while not self._stopped.is_set():
                pause_s = self._tick(needs_tables=needs_tables)
                needs_tables = False
                if self._is_failing:
                    self._stopped.wait(pause_s)  # New rows must not shorten a backoff.
                elif pause_s and not self._stopped.is_set():
                    self._woken.wait(pause_s)
                    self._woken.clear()
        finally:
            self._shut_down(reports=not self._is_failing)

    def stop(self) -> None:
        """Stop after the current batch. This does not wait, and any thread or signal handler may call it."""
        RUNNING_RELAYS.discard(self)
        self._stopped.set()
        # End the relay's sleep between two polls.
        self._woken.set()

    def wake(self) -> None:
        """Check for new rows now instead of at the next poll."""
        self._woken.set()

    def start(self) -> Self:
        """Run the relay in a daemon thread until ``stop`` is called.

        A forked process does not inherit the thread. The parent's relay also sends the tasks of its children.

        The thread waits for the outbox tables if they do not exist yet. Starting a running relay has no effect.
        """
        if self._thread is not None and self._thread.is_alive():
            if not self._stopped.is_set():
                return self
            self._thread.join()  # Two threads must not share the connection.
        self._stopped.clear()
        self._thread = threading.Thread(target=self._run, name="tq-outbox", daemon=True)
        self._thread.start()
        # Django's commit hook wakes the relays in this set, so that new rows are sent immediately.
        RUNNING_RELAYS.add(self)
        return self

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stop_and_wait(STOP_S)

    def _stop_and_wait(self, timeout_s: float) -> bool:
        """Stop the relay's thread, and return whether it has ended in time."""
        self.stop()
        if self._thread is not None:
            self._thread.join(timeout_s)
            if self._thread.is_alive():
                log.warning(
                    "the database or the brokers did not respond within %g s of the shutdown. The next relay will "
                    "send the remaining rows",
                    timeout_s,
                )
                return False
        return True

    def send(self) -> int:
        """Send every row that can be sent now, for tests and scripts. Return how many rows were sent or rejected.

        Raises:
            BrokerUnavailable, Backpressure, Unauthenticated, PermissionDenied: the brokers accept no tasks now.
            ConfigError: the database is unavailable or has no outbox tables.
        """
        handled, is_complete = 0, False
        with use_database(self._database):
            try:
                while (count := self._send_batch()) is not None:
                    handled += count
                is_complete = True
            except self._database.errors:
                # ``_shut_down`` must not use the failed database to release the lease.
                self._lease.forget()
                raise
            finally:
                self._shut_down(reports=is_complete)
        return handled

    def _shut_down(self, *, reports: bool = False) -> None:
        """Store the last batch's outcome, and release the leases so that no relay has to wait for them to expire."""
        try:
            if self._lease.is_held or self._lease.is_requested:
                with self._database.transaction():
                    self._store_outcomes()
                    self._lease.release()
                self._clear_outcomes()
            if reports:
                self._sign_off()
        except self._database.errors as error:
            log.warning("%s. The last batch will be sent again", self._database.describe(error))
        finally:
            self._lease.forget()
            self._database.close()

    # ---- handling failures ---------------------------------------------------------------------------

    def _tick(self, *, needs_tables: bool) -> float:
        """Send one batch of outbox rows, log any failure, and return the seconds to wait before the next call.

        Broker errors cause an exponential backoff. Database errors and unexpected errors close the database connection
        and cause a fixed delay. With ``needs_tables``, missing outbox tables raise ConfigError.
        """
        # Assume a failure. The flag is cleared below if nothing is raised.
        was_failing, self._is_failing = self._is_failing, True
        try:
            self._observe()
            if self._broker_failures:
                # Use a cheap request to check that the brokers are back, before any row is marked as possibly sent.
                _fetch_deduplication_window_ms(self._client, SEND_TIMEOUT_S)
            self._check_schema()
            self._check_in()
            settled_count = self._send_batch()
            is_waiting_for_lease = settled_count is None and self._request_lease()
        except TqError as error:
            size = self._batch_limit.size
            self._batch_limit.on_failure()
            self._broker_failures += 1
            if self._should_log(error.code):
                log.warning(
                    "cannot send outbox rows to the brokers: %s. %s. Retrying%s",
                    error.message.removesuffix("."),
                    self._describe_backlog(),
                    " with smaller batches, which needs no other `timeout`" if self._batch_limit.size < size else "",
                )
            backoff_s: float = 0.1 * 2 ** min(self._broker_failures, 10)
            return min(BACKOFF_S_MAX, backoff_s if error.retry_after is None else error.retry_after)
        except self._database.errors as error:
            self._disconnect()
            if needs_tables and is_missing_table(error):
                raise ConfigError(self._database.describe(error)) from None
            if self._should_log(f"{type(error).__name__} {is_missing_table(error)}"):
                log.warning("%s. Retrying", self._database.describe(error))
            return RETRY_S
        except Exception as error:  # noqa: BLE001  # Client middleware can raise anything.
            self._disconnect()
            if self._should_log(type(error).__name__):
                log.error(
                    "the outbox relay failed unexpectedly. Retrying\n%s", self._database.redact(traceback.format_exc())
                )
            return RETRY_S
        self._is_failing = False
        self._broker_failures = 0
        if was_failing:
            log.info("outbox relay recovered")
            self._logged_ms.clear()
        if settled_count is not None:  # A batch was sent, so more rows may be waiting.
            if settled_count:
                self._last_sent_ms = self._clock.monotonic_ms()
                # A busy relay never polls. Requiring progress keeps the skipped rows from filling every batch.
                self._end_expired_skips(self._clock.wall_ms())
            return 0
        return min(self._choose_pause_s(), HANDOVER_POLL_S) if is_waiting_for_lease else self._choose_pause_s()

    def _choose_pause_s(self) -> float:
        """Return the time until the next poll. The more recently the relay sent a row, the sooner it expects one."""
        quiet_ms = math.inf if self._last_sent_ms is None else self._clock.monotonic_ms() - self._last_sent_ms
        if quiet_ms > IDLE_MS and self._may_stand_by():
            return MEASURE_INTERVAL_MS / 1000
        return min(self._poll_interval_s, max(BUSY_POLL_S, quiet_ms / 1000 * QUIET_POLL_FRACTION))

    def _may_stand_by(self) -> bool:
        """Return whether frequent polls are needless, because another relay makes them or the brokers are away."""
        return self._shares_polling and (self._polling is None or not self._polling.is_held)

    def _observe(self) -> None:
        """Read the database before each batch, also while the brokers are unavailable."""
        if self._clock.monotonic_ms() >= self._next_reading_ms:
            self._measure()

    def _disconnect(self) -> None:
        """Close the database connection after an error, and discard the state that a failover could invalidate."""
        # A shutdown must not wait for the failed database only to release the lease.
        self._lease.forget()
        self._batch_limit.on_failure()
        self._is_idle = False
        self._rejected = {}  # The row numbers may be reused after a failover. The rows will be rejected again.
        self._database.close()

    def _should_log(self, problem: str) -> bool:
        """Return whether a problem should be logged now, which is at most once per ``LOG_INTERVAL_MS``."""
        now_ms = self._clock.monotonic_ms()
        self._logged_ms = {key: at_ms for key, at_ms in self._logged_ms.items() if now_ms - at_ms < LOG_INTERVAL_MS}
        if problem in self._logged_ms:
            return False
        self._logged_ms[problem] = now_ms
        return True

    def _describe_backlog(self) -> str:
        try:
            with self._database.read_only():
                return f"Outbox: {measure_backlog(self._database)}"
        except self._database.errors as error:
            self._disconnect()
            return f"Also, {self._database.describe(error)}"

    def _check_schema(self) -> None:
        """Read PostgreSQL's default isolation level, and warn if the table has the NOTIFY trigger of tq 0.3.0."""
        if self._is_schema_checked or not self._database.is_postgresql:
            return
        with self._database.read_only():
            self._is_serializable = self._database.run("SHOW default_transaction_isolation")[0][0] == "serializable"
            if has_notify_trigger(self._database):
                log.warning(
                    "table tq_outbox has the NOTIFY trigger of tq 0.3.0, which serializes commits that submit tasks "
                    "and prevents two-phase commit. This relay does not need it. Remove it with `%s`, or in a Django "
                    "project with `manage.py migrate`",
                    DROP_TRIGGER,
                )
        self._is_schema_checked = True

    # ---- measuring and reporting ---------------------------------------------------------------------

    def _glance(self) -> AbstractContextManager[None]:
        """Open a block for the routine queries of a poll.

        PostgreSQL's transaction adds six statements, so an idle relay omits it. It returns after an error, for its
        timeouts, and stays if serializable reads could abort the application's transactions.
        """
        return nullcontext() if self._is_idle and not self._is_serializable else self._database.read_only()

    def _measure(self) -> None:
        started_ms, reading = self._clock.monotonic_ms(), None
        try:
            with self._glance():
                backlog = measure_backlog(self._database)
                reading = OutboxReading(backlog.count, backlog.oldest_s, backlog.rejected)
        finally:
            self._reading, self._measured_ms, now_ms = reading, started_ms, self._clock.monotonic_ms()
            pause_ms = 0 if reading is None else round((now_ms - started_ms) / MEASURE_TIME_FRACTION)
            self._next_reading_ms = now_ms + min(max(MEASURE_INTERVAL_MS, pause_ms), MEASURE_INTERVAL_MS_MAX)
            self._next_check_in_ms = 0  # Report the measurement immediately.

    def _check_in(self) -> None:
        """Report the latest measurement and renew the lease for polling, unless another relay holds that lease."""
        if self._clock.monotonic_ms() < self._next_check_in_ms:
            return
        self._next_check_in_ms = self._clock.monotonic_ms() + MEASURE_INTERVAL_MS
        self._has_check_in_failed = False
        try:
            client = self._client
            if self._polling is None or self._polling.cluster_id != client.cluster_id:
                key = client.who_am_i(timeout=REPORT_TIMEOUT_S)
                self._destinations.introduce(client)
                rights = repr((sorted(key.permissions), sorted(key.queues)))
                self._polling = PollingLease(self._database, self._name, client.cluster_id, rights)
            with self._glance():
                if self._shares_polling and not self._polling.is_available():
                    return
            self._report()
        except TqError as error:  # If this also keeps rows from being sent, that failure is logged.
            log.debug("cannot report the outbox to the brokers: %s", error.message)
            self._has_check_in_failed = True
            return
        if self._shares_polling:
            with self._database.transaction():
                self._polling.acquire()

    def _sign_off(self) -> None:
        """Hand the polling over, and report what this relay leaves behind, because it may be the only one."""
        if self._polling is not None and self._polling.is_held:
            with self._database.transaction():
                self._polling.release()
        try:
            if self._client.cluster_id is not None and not self._has_check_in_failed:  # An outage must not delay this.
                self._measure()
                self._report()
        except TqError as error:
            log.debug("cannot report the outbox to the brokers: %s", error.message)

    def _report(self) -> None:
        if (reading := self._reading) is None:
            return
        oldest_ms = round(reading.oldest_s * 1000) + self._clock.monotonic_ms() - self._measured_ms
        fields = escape_unprintable(self._database.label), reading.waiting, oldest_ms if reading.waiting else 0
        is_foreign = reading.waiting > 0 and self._destinations.is_displaced
        with suppress(Unsupported, PermissionDenied):  # The brokers are older than 0.16.0, or the key may not submit.
            _report(self._client, *fields, reading.rejected, is_foreign=is_foreign, timeout=REPORT_TIMEOUT_S)

    # ---- reading and updating rows -------------------------------------------------------------------

    def _send_batch(self) -> int | None:
        """Send the oldest rows, if this relay can get the lease.

        Return how many rows were sent or rejected, or None if no row can be sent now.
        """
        if not (self._delivered or self._rejected or self._certainly_unsent or self._has_work()):
            return None
        with self._database.transaction():
            self._store_outcomes()
            now_ms = self._clock.wall_ms()
            column_values = self._mark_next(now_ms) if self._lease.acquire() else []
            if self._lease.is_held and not column_values:
                self._rest()
        self._clear_outcomes()
        if not column_values:
            return None
        rows = self._reject_corrupt(column_values, now_ms)
        # Until its request is made, a row that no relay has tried before is certain not to have reached the brokers.
        self._certainly_unsent = [row for row in rows if row.is_first_attempt]
        try:
            rows = self._skip_other_clusters(rows)
            self._send(self._resolve_expired(rows))
        except TqError as error:
            with self._database.transaction():
                self._store_outcomes()
                if isinstance(error, PermissionDenied | Unauthenticated):  # Another relay may have a better key.
                    self._lease.release()
            self._clear_outcomes()
            raise
        self._batch_limit.on_response(self._clock.monotonic_ms())
        settled = len(self._delivered) + len(self._rejected)
        # No row was delivered or rejected, as when the tasks depend on tasks in later rows. Skip these rows' queues for
        # a while, like full queues, so that the next batch selects other rows.
        if not settled:
            for queue in {row.queue for row in rows if row.seq not in self._skipped_rows}:
                self._skipped_queues.setdefault(queue, self._clock.wall_ms() + FULL_QUEUE_BACKOFF_MS)
        return settled

    def _rest(self) -> None:
        """Let other relays take the lease soon, because this one has nothing to send."""
        self._lease.shorten()

    def _end_expired_skips(self, now_ms: int) -> None:
        self._skipped_queues = _without_expired(self._skipped_queues, now_ms)
        self._skipped_rows = _without_expired(self._skipped_rows, now_ms)
        self._other_cluster_types = _without_expired(self._other_cluster_types, now_ms)

    def _has_work(self) -> bool:
        """Return whether this relay could send a row now. The check does not write to the database.

        There must be a row that is not being skipped, and no other relay may hold the lease that permits sending.

        This has two side effects. Rows for full queues and for other clusters are skipped for a limited time, and the
        skips whose time is up are ended. ``_is_holder_skipping_rows`` is set if another relay holds the lease but
        leaves a row unsent.
        """
        now_ms = self._clock.wall_ms()
        self._end_expired_skips(now_ms)
        query = (
            f"SELECT sent_ms, created_ms FROM tq_outbox WHERE {self._build_sendable_condition()} ORDER BY seq LIMIT 1"
        )
        with self._glance():
            oldest = self._database.run(query, *self._list_skipped_values())
            sent_ms, created_ms = oldest[0] if oldest else (None, None)
            since_ms = created_ms if sent_ms is None else sent_ms
            age_ms = now_ms - since_ms if isinstance(since_ms, int) else -1
            # Django's default outbox inserts marked rows, and sends them right after the commit.
            is_left_to_writer = sent_ms == created_ms and 0 <= age_ms < self._writer_grace_ms
            has_work = bool(oldest) and not is_left_to_writer and self._lease.is_available()
        self._is_idle = not oldest
        # The lease holder sends the oldest rows first, so it must be skipping a row that has waited for seconds.
        self._is_holder_skipping_rows = not has_work and age_ms >= HANDOVER_AFTER_MS
        return has_work

    def _request_lease(self) -> bool:
        """Ask the active relay to let this relay take over, if it is skipping rows that this relay might send.

        Such rows, for example those for another cluster, would otherwise never be sent. Return whether this relay is
        now waiting for the lease.
        """
        if not self._is_holder_skipping_rows:
            return False
        with self._database.read_only():
            has_request = self._lease.has_request()
        if not has_request:
            with self._database.transaction():
                self._lease.request()
        return True

    def _build_sendable_condition(self) -> str:
        """Return the SQL condition that selects the outbox rows that this relay may send now.

        It excludes rows that have an error, rows that are being skipped, and rows that are meant for another cluster.
        ``_list_skipped_values`` returns the values for its placeholders.
        """
        skipped = {"queue": self._skipped_queues, WITHOUT_PARENT_SQL: self._other_cluster_types}
        rows = f" AND seq NOT IN ({_join_numbers(self._skipped_rows)})" if self._skipped_rows else ""
        return f"error IS NULL{rows}" + "".join(
            f" AND {column} NOT IN ({', '.join('?' * len(values))})" for column, values in skipped.items() if values
        )

    def _list_skipped_values(self) -> list[str]:
        """Return the values for the placeholders of ``_build_sendable_condition``, in their order."""
        return [*self._skipped_queues, *self._other_cluster_types]

    def _store_outcomes(self) -> None:
        """Update the outbox table with the outcome of the last batch, within the caller's transaction.

        Delivered rows are deleted, and rejected rows get their error. Before the batch was sent, its rows were marked
        as possibly sent by setting ``sent_ms``. That mark is removed from the rows that certainly did not reach the
        brokers.
        """
        run = self._database.run
        if self._delivered:
            run(f"DELETE FROM tq_outbox WHERE {_build_row_condition(self._delivered)}")
        # If another relay was the active sender in the meantime, it may have sent these rows, so the marks must stay.
        if self._certainly_unsent and self._lease.is_uninterrupted():
            run(f"UPDATE tq_outbox SET sent_ms = NULL WHERE {_build_row_condition(self._certainly_unsent)}")
        for seq, error in self._rejected.items():
            run("UPDATE tq_outbox SET error = ? WHERE seq = ?", error, seq)

    def _clear_outcomes(self) -> None:
        self._delivered, self._rejected, self._certainly_unsent = [], {}, []

    def _mark_next(self, now_ms: int) -> list[Any]:
        """Select the next batch, and mark its rows as possibly sent by setting ``sent_ms``.

        If this relay dies while sending, the mark tells the next relay that a row may have reached the brokers. An
        existing mark is kept. Return the rows' column values from before the update, which show whether a row was tried
        before.
        """
        run = self._database.run
        sizes = run(
            f"SELECT seq, LENGTH(data) FROM tq_outbox WHERE {self._build_sendable_condition()} ORDER BY seq LIMIT "
            f"{BATCH_TASKS_MAX}",
            *self._list_skipped_values(),
        )
        batch_seqs: list[int] = []
        size = 0
        for seq, row_size in sizes:
            if batch_seqs and size + (row_size or 0) > self._batch_limit.size:
                break
            size += row_size or 0
            batch_seqs.append(seq)
        if not batch_seqs:
            return []
        self._batch_limit.on_start(size, self._clock.monotonic_ms())
        rows = run(
            f"SELECT {', '.join(COLUMNS)} FROM tq_outbox WHERE seq IN ({_join_numbers(batch_seqs)}) ORDER BY seq"
        )
        run(f"UPDATE tq_outbox SET sent_ms = ? WHERE seq IN ({_join_numbers(batch_seqs)}) AND sent_ms IS NULL", now_ms)
        return rows

    def _reject_corrupt(self, batch_values: list[Any], now_ms: int) -> list[Row]:
        """Parse the column values of a batch, reject the corrupt rows, and return the valid ones."""
        rows = []
        for values in batch_values:
            try:
                rows.append(Row.from_values(values, now_ms))
            except ValueError as error:
                seq, task, type_column, *_ = values
                self._reject(seq, task, type_column, InvalidRequest(f"the row is corrupt: {error}"))
        return rows

    # ---- sending -------------------------------------------------------------------------------------

    @property
    def _client(self) -> Any:
        """The client that sends the tasks. The relay was given either a client, or an app that has one."""
        return getattr(self._target, "client", self._target)

    def _send(self, rows: list[Row]) -> None:
        """Send rows in order and record each outcome. Raises TqError if the brokers accept no tasks now.

        A row that contains an atomic batch gets its own request, and consecutive ordinary rows with the same parent
        share one. The requests of independent batches overlap. Rows for full queues are skipped.

        This relay may send only while it holds a lease in the database. Afterwards, another relay may send the same
        rows. To stay well within the lease, sending stops after half of its duration.
        """
        until_ms = self._clock.wall_ms() + LEASE_MS // 2
        limited_queues = cache(self._fetch_limited_queues)
        while rows and self._clock.wall_ms() < until_ms:
            parent = read_parent(rows[0].type)
            if len(independent := self._take_independent(rows, limited_queues)) > 1:
                rows = rows[len(independent) :]
                self._send_together(independent, until_ms)
                continue
            ends = (n for n, row in enumerate(rows) if is_atomic_batch(row.data) or read_parent(row.type) != parent)
            count = max(1, next(ends, len(rows)))  # An atomic batch at the front is sent by itself.
            request_rows, rows = rows[:count], rows[count:]
            self._send_request([row for row in request_rows if row.queue not in self._skipped_queues])

    def _take_independent(self, rows: list[Row], limited_queues: Callable[[], set[str] | None]) -> list[Row]:
        """Return the leading rows that may be in flight together.

        A queue that can be full gets one row at a time, because a later row could take the capacity that an earlier one
        is waiting for.
        """
        parent = read_parent(rows[0].type)

        def may_overlap(row: Row) -> bool:
            is_open = row.queue not in self._queue_backoff_ms and row.queue not in self._skipped_queues
            if not (is_open and read_parent(row.type) == parent and is_independent(row.data)):
                return False
            limited = limited_queues()
            return limited is not None and not (limited and any(one.queue in limited for one in read_row(row.data)[0]))

        return [*takewhile(may_overlap, rows[:WORKFLOWS_IN_FLIGHT_MAX])] if len(rows) > 1 else []

    def _fetch_limited_queues(self) -> set[str] | None:
        """Return the queues that have a ``max_length``, or None if the API key may not read their settings."""
        try:
            queues = self._client.queues(timeout=SEND_TIMEOUT_S)
        except PermissionDenied:
            return None
        return {queue.name for queue in queues if queue.settings.max_length is not None}

    def _send_together(self, rows: list[Row], until_ms: int) -> None:
        """Send independent rows. Each that is not accepted is sent again by itself, which classifies its error."""
        seqs, parent = {row.seq for row in rows}, read_parent(rows[0].type)
        self._certainly_unsent = [row for row in self._certainly_unsent if row.seq not in seqs]
        errors = _send_independent(self._client, [(row.data, row.waited_ms) for row in rows], SEND_TIMEOUT_S, parent)
        failed = []
        for row, error in zip(rows, errors, strict=True):
            if error is None:
                self._delivered.append(row)
            elif row.is_first_attempt and not is_outcome_unknown(error) and not isinstance(error, ProtocolError):
                self._certainly_unsent.append(row)
                failed.append(row)
            else:
                failed.append(attrs.evolve(row, is_first_attempt=False))
        if outage := next((error for error in errors if isinstance(error, BrokerUnavailable)), None):
            raise outage
        for row in failed:
            if row.queue not in self._skipped_queues and self._clock.wall_ms() < until_ms:
                self._send_request([row])

    def _send_request(self, rows: list[Row]) -> None:
        """Submit these outbox rows in one request, and note the outcome of each.

        If one bad task makes the brokers reject the whole request, send each half separately to find that row.
        """
        if not rows:
            return
        # Once the request is sent, the rows may have arrived, so they leave the list of rows that were certainly not
        # sent. The list is restored if an error proves that they did not arrive.
        seqs, parent = {row.seq for row in rows}, read_parent(rows[0].type)
        unsent_before_request, self._certainly_unsent = (
            self._certainly_unsent,
            [row for row in self._certainly_unsent if row.seq not in seqs],
        )
        timeout_s = SEND_TIMEOUT_S + self._batch_limit.extra_timeout_s
        try:
            items = _send(self._client, [(row.data, row.waited_ms) for row in rows], timeout_s, parent)
        except TASK_REJECTIONS as error:
            if is_outcome_unknown(error):
                rows = [attrs.evolve(row, is_first_attempt=False) for row in rows]
            else:
                self._certainly_unsent = unsent_before_request
            if isinstance(error, StaleFence) and parent is not None:
                # A task whose cleanup has started accepts no more children, but it has committed these rows.
                self._send_request([attrs.evolve(row, type=without_parent(row.type)) for row in rows])
                return
            if len(rows) == 1:
                self._reject_row(rows[0], error)
                return
            self._send_request(rows[: len(rows) // 2])
            self._send_request([row for row in rows[len(rows) // 2 :] if row.queue not in self._skipped_queues])
            return
        except TqError as error:
            if not is_outcome_unknown(error) and not isinstance(error, ProtocolError):
                self._certainly_unsent = unsent_before_request
            raise
        # The brokers return one result per task. An atomic batch is one row with many tasks. Other rows have one task.
        results_by_row = [items] if is_atomic_batch(rows[0].data) else [[item] for item in items]
        for row, row_results in zip(rows, results_by_row, strict=True):
            self._record_outcome(row, row_results)

    def _record_outcome(self, row: Row, items: Sequence[Submitted]) -> None:
        """Classify a sent row as delivered, postponed or rejected, from the brokers' results for its tasks.

        If its queue is full, that queue's rows are skipped for a time that doubles with each rejection.
        """
        if all(item.error is None for item in items):
            self._delivered.append(row)
            self._queue_backoff_ms.pop(row.queue, None)
            return
        error = items[find_rejection_cause(items)].error
        assert error is not None
        # A conflict is harmless if the row's tasks were revoked, or were already delivered by an earlier row.
        if isinstance(error, Conflict) and not is_key_conflict(error):
            client, timeout = self._client, SEND_TIMEOUT_S
            is_dropped = is_obsolete(client, row.data, timeout, is_replayed=read_parent(row.type) is not None)
            if is_dropped or repeats_replaced_task(client, row.data, items, timeout):
                self._delivered.append(row)
                return
            if (data := with_existing_payloads(client, row.data, items, timeout)) is not None:
                self._send_request([attrs.evolve(row, data=data)])
                return
            if not row.is_first_attempt and has_relative_times(row.data):  # An earlier attempt had longer times.
                if row.waited_ms != (first_waited_ms := count_waited_ms(row.created_ms, row.sent_ms)):
                    self._send_request([attrs.evolve(row, waited_ms=first_waited_ms)])
                    return
                if is_purged(client, row.task, timeout):
                    self._delivered.append(row)
                    return
        # If the brokers rejected the row's only attempt, the row must not stay marked as possibly sent.
        if row.is_first_attempt and not is_outcome_unknown(error):
            self._certainly_unsent.append(row)
        # A missing dependency may be in a row that is waiting for a full queue. This row is then tried again later.
        may_await_skipped_row = bool(self._skipped_queues) and error.detail.get("field") == "depends_on"
        if isinstance(error, Backpressure):
            if row.queue not in self._skipped_queues:
                wait_ms = self._queue_backoff_ms.get(row.queue, FULL_QUEUE_BACKOFF_MS)
                self._queue_backoff_ms[row.queue] = min(2 * wait_ms, FULL_QUEUE_BACKOFF_MS_MAX)
                self._skipped_queues[row.queue] = self._clock.wall_ms() + wait_ms
                if self._should_log(f"queue {row.queue}"):
                    log.warning(
                        "queue %s is full, so its tasks wait in the outbox. Retrying", escape_unprintable(row.queue)
                    )
        elif not may_await_skipped_row:
            self._reject_row(row, error)

    def _reject_row(self, row: Row, error: TqError) -> None:
        """Handle a row that the brokers have rejected for a reason that waiting does not remove."""
        self._reject(row.seq, row.task, row.type, error)

    def _reject(self, seq: int, task_id: object, type_column: object, error: TqError) -> None:
        """Log that the outbox row with the number ``seq`` cannot be delivered, and queue its error for storing.

        ``task_id`` and ``type_column`` are the row's column values, which may be corrupt. The type column holds the
        task type, followed by broker addresses that the log omits.
        """
        message = escape_unprintable(error.message)
        self._rejected[seq] = f"{error.code}: {message}"
        task_type = escape_unprintable(split_type(str(type_column))[0])
        # A handler that mails errors through the outbox would otherwise replace each rejected mail with another.
        level = logging.ERROR if self._should_log(f"rejected {task_type} {error.code}") else logging.INFO
        log.log(
            level,
            "task %s (%s) was rejected and stays in the outbox as row %d: %s. Send it again with `--retry %d`, or "
            "delete it with `--drop %d`",
            escape_unprintable(task_id),
            task_type,
            seq,
            message,
            seq,
            seq,
        )

    def _skip_other_clusters(self, rows: list[Row]) -> list[Row]:
        """Return the rows for this relay's cluster. The other rows stay in the outbox for their own relays.

        Rows with the same type and destination are not selected again for ``RECHECK_MS``.
        """
        own = []
        for row in rows:
            destination = split_type(row.type)[1]
            skip_reason = self._destinations.find_objection(self._client, destination, row.created_ms)
            if skip_reason is None:
                own.append(row)
                continue
            self._other_cluster_types[without_parent(row.type)] = self._clock.wall_ms() + RECHECK_MS
            if self._should_log(f"destination {destination}"):
                log.warning("%s", skip_reason)
        return own

    def _resolve_expired(self, rows: list[Row]) -> list[Row]:
        """Handle the outbox rows that were first sent so long ago that the brokers might not recognize a duplicate.

        Such a row counts as delivered if the brokers have its task, or remember having purged it. Otherwise it is
        rejected, so that an operator decides. Return the other rows, which are safe to send.
        """
        if all(row.is_first_attempt for row in rows):
            return rows
        # Rely on only 90% of the time for which the brokers recognize duplicates, as a safety margin.
        since_ms = self._clock.wall_ms() - _fetch_deduplication_window_ms(self._client, SEND_TIMEOUT_S) * 9 // 10
        for row in [row for row in rows if row.sent_ms < since_ms]:
            try:
                # Only the task's existence matters, so `parts=0` omits its payload and result.
                self._client.get(row.task, parts=0, timeout=SEND_TIMEOUT_S)
            except (NotFound, InvalidRequest, PermissionDenied) as error:
                if not error.detail.get("purged"):
                    reason = (
                        f"its row was sent too long ago for the brokers to confirm that it arrived ({error.message})"
                    )
                    self._reject(
                        row.seq, row.task, row.type, InvalidRequest(f"the task may have run already: {reason}")
                    )
                    continue
            self._delivered.append(row)
        return [row for row in rows if row.sent_ms >= since_ms]


def _build_row_condition(rows: Sequence[Row]) -> str:
    """Return an SQL condition that matches these outbox rows.

    It also compares the creation times, because after a database failover or restore, newer rows may reuse the numbers.
    """
    times = sorted({row.created_ms for row in rows})
    return f"seq IN ({_join_numbers(row.seq for row in rows)}) AND created_ms IN ({_join_numbers(times)})"


def _without_expired[T](skipped_until_ms: dict[T, int], now_ms: int) -> dict[T, int]:
    return {key: until_ms for key, until_ms in skipped_until_ms.items() if until_ms > now_ms}


def _join_numbers(numbers: Iterable[int]) -> str:
    return ", ".join(map(str, numbers))
