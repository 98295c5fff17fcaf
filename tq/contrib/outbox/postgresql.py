"""An outbox in PostgreSQL, through psycopg or psycopg2.

The connection may lead to a pooler such as PgBouncer, which lends the same server connection to the application between
two transactions. The relay therefore leaves no session state: no SET, no LISTEN and no prepared statements.
"""

import os
import socket
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from importlib import import_module
from typing import Any, Final

from tq.contrib.outbox import redact_urls
from tq.contrib.outbox.database import Database, join_label
from tq.errors import ConfigError
from tq.system import RealClock

CONNECT_TIMEOUT_S: Final = 10
STATEMENT_TIMEOUT_S: Final = 10
RESPONSE_TIMEOUT_S: Final = 15
"""Longer than the statement timeout, so that a server that is merely slow cancels its own work first."""
_WATCH_S: Final = 0.5

_BEGIN: Final = "; ".join(
    (
        # Under a default of SERIALIZABLE, the relay's reads could abort the application's transactions.
        "BEGIN ISOLATION LEVEL READ COMMITTED",
        # The statistics of a table that fills and empties mislead the planner, and JIT adds 100 ms to a query.
        "SET LOCAL enable_seqscan = off",
        "SET LOCAL jit = off",
        f"SET LOCAL statement_timeout = '{STATEMENT_TIMEOUT_S}s'",
        # A relay that freezes in a transaction would otherwise keep the lease row locked against the other relays.
        f"SET LOCAL idle_in_transaction_session_timeout = '{RESPONSE_TIMEOUT_S}s'",
    )
)
DROP_TRIGGER: Final = "DROP FUNCTION IF EXISTS tq_outbox_notify() CASCADE"
"""Removes the NOTIFY trigger that tq 0.3.0 created."""
_ESCAPING: Final = "Percent-encode special characters (@ as %40, / as %2F, % as %25, & as %26)"
_LITERAL_PLUS: Final = "a + in a parameter of the URL is literal. If you meant a space, write %20"


class NoResponse(Exception):
    """The server did not respond in time, so its connection was shut down."""


def build_timeout_parameter(parameters: Mapping[str, Any]) -> dict[str, int]:
    """Return the connection parameter that limits the time to connect, unless the user has set a limit."""
    is_set = "connect_timeout" in parameters or "PGCONNECT_TIMEOUT" in os.environ
    return {} if is_set else {"connect_timeout": CONNECT_TIMEOUT_S}


def has_notify_trigger(database: Database) -> bool:
    """Return whether the outbox table has the trigger that notifies the relay of new rows, and it is not disabled."""
    query = "SELECT 1 FROM pg_trigger WHERE tgrelid = 'tq_outbox'::regclass AND tgname = 'tq_outbox_notify'"
    return bool(database.run(f"{query} AND tgenabled <> 'D'"))


class Watchdog:
    """Shuts down a connection's socket when the server does not respond.

    Neither driver has a read timeout, and TCP keepalives do not detect a proxy that is alive but forwards nothing.

    Args:
        connection: returns the driver's current connection, or None. It is called from the watchdog's thread.
    """

    def __init__(self, connection: Callable[[], Any]) -> None:
        self._connection = connection
        self._clock = RealClock()
        self._lock = threading.Lock()
        # When the running statement times out, or None if none is running.
        self._deadline_ms: int | None = None
        # Whether the socket was shut down because the current statement timed out.
        self._has_fired = False
        self._closed = threading.Event()
        self._thread: threading.Thread | None = None

    @contextmanager
    def watching(self, errors: tuple[type[Exception], ...]) -> Iterator[None]:
        """Shut down the connection's socket if the block takes longer than ``RESPONSE_TIMEOUT_S``.

        The blocked database call then fails with one of ``errors``, which is replaced with NoResponse. The watchdog's
        thread starts on first use.
        """
        if self._thread is None or not self._thread.is_alive():
            self._closed = threading.Event()
            self._thread = threading.Thread(target=self._watch, name="tq-outbox-watchdog", daemon=True)
            self._thread.start()
        self._has_fired = False
        self._deadline_ms = self._clock.monotonic_ms() + RESPONSE_TIMEOUT_S * 1000
        try:
            yield
        except errors as error:
            if self._has_fired:
                raise NoResponse(f"the server did not respond within {RESPONSE_TIMEOUT_S} s") from error
            raise
        finally:
            with self._lock:
                self._deadline_ms = None

    def close(self) -> None:
        """Stop the watchdog's thread, and wait for it to exit."""
        self._closed.set()
        if self._thread is not None:
            self._thread.join()
        self._thread = None

    def _watch(self) -> None:
        while not self._closed.wait(_WATCH_S):
            with self._lock:
                if self._deadline_ms is not None and self._clock.monotonic_ms() >= self._deadline_ms:
                    self._shut_down()

    def _shut_down(self) -> None:
        """Shut down the connection's socket, so that the driver's blocked call fails."""
        connection = self._connection()
        if connection is None or connection.closed:
            return
        self._has_fired = True
        # The driver still owns the descriptor. An error means that the connection has just ended anyway.
        with suppress(OSError, connection.Error), socket.socket(fileno=socket.dup(connection.fileno())) as duplicate:
            duplicate.shutdown(socket.SHUT_RDWR)


@contextmanager
def isolated_transaction(database: Database) -> Iterator[None]:
    """Run the block in a transaction, on a connection that is in autocommit mode.

    ``_BEGIN`` also sets the isolation level and the timeouts. They last only for this transaction, so they cannot
    affect other users of a pooled connection.
    """
    try:
        database.run(_BEGIN)
        yield
        database.run("COMMIT")
    except BaseException:
        database.close()  # This rolls back without waiting for a server that may not respond.
        raise


def _import_driver() -> Any:
    for name in ("psycopg", "psycopg2"):
        with suppress(ImportError):
            return import_module(name)
    raise ConfigError("the outbox needs psycopg or psycopg2 for PostgreSQL. Run `pip install 'psycopg[binary]'`")


def _parse(driver: Any, url: str) -> dict[str, str]:
    """Parse a PostgreSQL URL into connection parameters. The error for an invalid URL never quotes it."""
    parameters = _try_parse(driver, url)
    # An unescaped delimiter in the password can make libpq read part of it as another parameter (``is_misparsed``).
    if parameters is not None and url.startswith("postgresql://") and not redact_urls.is_misparsed(parameters):
        return parameters
    for name in redact_urls.list_quotable_parameters(url):
        if _try_parse(driver, f"postgresql://?{name}=true") is None:
            raise ConfigError(
                f"the PostgreSQL address is invalid, because the relay connects through libpq, which has no parameter "
                f"`{name}`. Remove it from the relay's URL, or replace it with libpq's equivalent"
            )
    raise ConfigError(
        "the PostgreSQL address is invalid (it is not shown, because it may contain a password). Use "
        f"postgresql://USER:PASSWORD@HOST:PORT/NAME, with only libpq's parameters after a `?`. {_ESCAPING}"
    )


def _try_parse(driver: Any, url: str) -> dict[str, str] | None:
    parse = driver.conninfo.conninfo_to_dict if driver.__name__ == "psycopg" else driver.extensions.parse_dsn
    with suppress(driver.Error, ValueError):  # These errors quote the address, so they must not even be chained.
        return dict(parse(url))
    return None


class Postgresql(Database):
    """A PostgreSQL database with a connection of its own. Raises ConfigError for an invalid address."""

    def __init__(self, url: str) -> None:
        self._driver = _import_driver()
        self.errors = (self._driver.Error, NoResponse)
        # With the encoding of an SQL_ASCII database, psycopg would return text as bytes.
        self._parameters = {"client_encoding": "UTF8"} | _parse(self._driver, url)
        # If it is unclear where the password ends, it cannot be masked, so the driver's messages are hidden entirely.
        self._has_ambiguous_password = redact_urls.is_ambiguous(url)
        self._has_literal_plus = "+" in url.partition("?")[2]
        self._connection: Any = None
        self._watchdog = Watchdog(lambda: self._connection)

    @property
    def vendor(self) -> str:
        return "postgresql"

    @property
    def label(self) -> str:
        if self._has_ambiguous_password:  # The other parts of the address may contain some of it.
            return "PostgreSQL"
        get = self._parameters.get
        return join_label(get("dbname", "PostgreSQL"), get("host"), get("port"))

    def _connect(self) -> Any:
        # Disable psycopg's prepared statements, because a pooler such as PgBouncer may share the server connection.
        options = {"prepare_threshold": None} if self._driver.__name__ == "psycopg" else {}
        try:
            connection = self._driver.connect(
                **self._parameters, **build_timeout_parameter(self._parameters), **options
            )
        except UnicodeError:  # Python's resolver raises this for a malformed host name.
            raise self._driver.OperationalError("the host name is invalid") from None
        except self._driver.OperationalError as error:
            if self._has_literal_plus:
                raise self._driver.OperationalError(f"{error} ({_LITERAL_PLUS})") from None
            raise
        connection.autocommit = True
        return connection

    def run(self, sql: str, *values: Any) -> list[Any]:
        """Run one SQL statement and return its rows, connecting first if necessary.

        Raises NoResponse if the server does not respond in time.
        """
        if self._connection is None:
            self._connection = self._connect()
        with self._watchdog.watching(self.errors), self._connection.cursor() as cursor:
            return execute(cursor, sql, values)

    def transaction(self) -> AbstractContextManager[None]:
        return isolated_transaction(self)

    def read_only(self) -> AbstractContextManager[None]:
        """Return a transaction for reading. On PostgreSQL, it is the same as a transaction for writing."""
        return isolated_transaction(self)

    def redact(self, text: str) -> str:
        """Return an error message with the database's passwords masked, so that it is safe to show."""
        if self._has_ambiguous_password:
            return f"the details are hidden, because the address has an @ that may be part of a password. {_ESCAPING}"
        return redact_urls.redact(text, [*redact_urls.list_secrets(self._parameters), os.environ.get("PGPASSWORD", "")])

    def close(self) -> None:
        """Stop the thread that enforces timeouts, and close the connection. The next statement opens a new one."""
        self._watchdog.close()
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()


def execute(cursor: Any, sql: str, values: tuple[Any, ...]) -> list[Any]:
    """Run one SQL statement on a DB-API cursor, and return its rows, if any.

    The outbox's SQL uses ``?`` placeholders, which are converted to the ``%s`` that the cursor expects.
    """
    cursor.execute(sql.replace("?", "%s") if values else sql, values or None)
    return list(cursor.fetchall()) if cursor.description else []
