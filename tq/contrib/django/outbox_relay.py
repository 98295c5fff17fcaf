"""The outbox relay of a Django project, which sends the tasks in the project's outbox table to the broker.

It connects with the project's database settings.
"""

import logging
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

from django.conf import settings
from django.db import DEFAULT_DB_ALIAS, Error, connections, transaction
from django.tasks import task_backends

from tq.client.sync_client import Client
from tq.contrib.django.outbox import get_outbox_alias
from tq.contrib.outbox import redact_urls
from tq.contrib.outbox.database import Database, join_label
from tq.contrib.outbox.postgresql import NoResponse, Watchdog, build_timeout_parameter, execute, isolated_transaction
from tq.contrib.outbox.relay import Relay
from tq.contrib.outbox.sqlite import decode_text
from tq.errors import ConfigError

log = logging.getLogger("tq.outbox")


class DjangoDatabase(Database):
    """A database of the project, used through the calling thread's connection.

    Args:
        alias: a key of ``DATABASES``. It defaults to ``TQ_OUTBOX``, then to ``"default"``.

    Raises:
        ConfigError: ``DATABASES`` has no such key.
    """

    errors = (Error, NoResponse)
    create_command = "manage.py migrate"

    def __init__(self, alias: str | None = None) -> None:
        self._alias = (get_outbox_alias() or DEFAULT_DB_ALIAS) if alias is None else alias
        if self._alias not in list(connections):
            raise ConfigError(
                f"unknown database alias {redact_urls.quote_safely(self._alias)}. The DATABASES setting defines: "
                f"{', '.join(connections)}"
            )
        # The watchdog is a thread that shuts the connection down if the server stops responding. Django's connections
        # are thread-local, so the connection in use is stored here, where the watchdog can reach it.
        self._watched: Any = None
        self._pooled_settings: dict[Any, Any] = {}  # The original settings of the connections that bypass a pool.
        self._watchdog = Watchdog(lambda: self._watched.connection)

    @property
    def _wrapper(self) -> Any:
        return connections[self._alias]

    @property
    def vendor(self) -> str:
        return str(self._wrapper.vendor)

    @property
    def label(self) -> str:
        config = self._wrapper.settings_dict
        return join_label(config["NAME"] or self._alias, config["HOST"], config["PORT"])

    @property
    def _is_in_callers_transaction(self) -> bool:
        """Whether the caller, such as a ``TestCase``, has a transaction that must not be configured or ended."""
        wrapper = self._wrapper
        return bool(wrapper.in_atomic_block or (wrapper.connection is not None and not wrapper.autocommit))

    def run(self, sql: str, *values: Any) -> list[Any]:
        """Execute one SQL statement with the parameters ``values``, connecting first if necessary. Return its rows."""
        with self._connected(), self._wrapper.cursor() as cursor, self._wrapper.wrap_database_errors:
            return execute(cursor, sql, values)

    @contextmanager
    def _connected(self) -> Iterator[None]:
        """Connect if necessary, and protect the queries in the block.

        On PostgreSQL, a watchdog thread shuts the connection down if the server does not respond, which raises
        ``NoResponse``. On SQLite, invalid UTF-8 is returned as bytes instead of raising.
        """
        wrapper = self._watched = self._wrapper
        with self._watchdog.watching(self.errors) if self.is_postgresql else nullcontext():
            if wrapper.connection is None:
                self._connect()
            with _tolerant_text(wrapper.connection) if wrapper.vendor == "sqlite" else nullcontext():
                yield

    def _connect(self) -> None:
        """Open this thread's connection in autocommit mode, with a connection timeout on PostgreSQL.

        It avoids Django's pool. If a server forked after the pool was opened, its workers would share sessions.
        """
        wrapper = self._wrapper
        shared = wrapper.settings_dict  # All threads use this dictionary, so it must not be modified.
        if self.is_postgresql and _can_bypass(shared["OPTIONS"].get("pool")):
            self._pooled_settings[wrapper] = shared  # Django also reads the option when it closes the connection.
            shared = shared | {"OPTIONS": shared["OPTIONS"] | {"pool": False}}
        options = shared["OPTIONS"]
        if self.is_postgresql and not options.get("pool"):  # A pool is shared, too, and has its own timeout.
            options = options | build_timeout_parameter(options)
        wrapper.settings_dict = shared | {"OPTIONS": options, "AUTOCOMMIT": True}
        try:
            wrapper.ensure_connection()
        finally:
            wrapper.settings_dict = shared

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Run the block in a database transaction.

        On PostgreSQL, tq begins the transaction itself, so that it can set the isolation level and statement timeouts.
        That is not possible if the caller already has a transaction open. In that case, and on other databases,
        Django's ``atomic`` is used.
        """
        if self.is_postgresql and not self._is_in_callers_transaction:
            with isolated_transaction(self):
                yield
            return
        if self._wrapper.connection is None:
            self._connect()
        with transaction.atomic(using=self._alias):
            yield

    def read_only(self) -> AbstractContextManager[None]:
        """Open a block for queries, which must not take a write lock.

        On PostgreSQL, the block is still a transaction, because that is where tq sets its statement timeouts.
        """
        return self.transaction() if self.is_postgresql else nullcontext()

    def redact(self, text: str) -> str:
        """Mask the database's password and secret options in an error message, so that it is safe to show."""
        config = self._wrapper.settings_dict
        return redact_urls.redact(text, [str(config["PASSWORD"] or ""), *redact_urls.list_secrets(config["OPTIONS"])])

    def close(self) -> None:
        """Stop the thread that detects an unresponsive database server, and close this thread's connection.

        The connection stays open if the caller has a transaction in it, because closing would abort that transaction.
        """
        self._watchdog.close()
        if self._is_in_callers_transaction:
            return
        try:
            self._wrapper.close()
        except Error as error:  # Django has discarded the connection nevertheless.
            log.debug("cannot close the outbox database connection: %s", self.redact(str(error)))
        self._wrapper.settings_dict = self._pooled_settings.pop(self._wrapper, self._wrapper.settings_dict)


def _can_bypass(pool: Any) -> bool:
    """Return whether the ``pool`` option enables a pool that has no address or credentials of its own."""
    return pool is True or (bool(pool) and pool.keys().isdisjoint({"conninfo", "connection_class"}))


@contextmanager
def _tolerant_text(connection: Any) -> Iterator[None]:
    """Make an SQLite connection return invalid UTF-8 as bytes during the block, instead of raising.

    One corrupt row would otherwise fail every query.
    """
    before, connection.text_factory = connection.text_factory, decode_text
    try:
        yield
    finally:
        connection.text_factory = before


def get_relay_target(backend: str) -> Any:
    """Return the app of a tq backend in ``TASKS``, or else a client for ``TQ_BROKERS``.

    Raises ConfigError for an unknown backend, because its tasks would otherwise go to unintended brokers.
    """
    backends = list(getattr(settings, "TASKS", {}))
    if backend in backends:
        app = getattr(task_backends[backend], "app", None)
        if app is not None:
            return app
    elif backend != "default":
        raise ConfigError(
            f"unknown backend {redact_urls.quote_safely(backend)}. The TASKS setting defines: "
            f"{', '.join(backends) or 'none'}"
        )
    return Client(None)


def relay(backend: str = "default") -> Relay:
    """Return a relay for this project's outbox. ``relay().start()`` runs it in a thread, for example in ``wsgi.py``.

    Args:
        backend: the key in ``TASKS`` whose brokers receive the tasks. Without a tq backend, ``TQ_BROKERS`` applies.

    Raises:
        ConfigError: ``backend`` is not in ``TASKS``, or ``TQ_OUTBOX`` is not in ``DATABASES``.
    """
    return Relay(DjangoDatabase(), get_relay_target(backend))
