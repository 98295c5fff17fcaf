"""The outbox tables, and opening the database that holds them."""

import os
import re
import sqlite3
from typing import Final

from tq.contrib.outbox.database import Database, use_database
from tq.contrib.outbox.postgresql import Postgresql
from tq.contrib.outbox.postgresql_urls import to_libpq_url
from tq.contrib.outbox.redact_urls import quote_safely, redact_url
from tq.contrib.outbox.sqlite import Sqlite
from tq.contrib.outbox.sqlite_urls import find_sqlite_path
from tq.errors import ConfigError

__all__ = ["Database", "create_tables", "open_database", "redact_url", "statements"]

_TABLES: Final = {
    "tq_outbox": """
CREATE TABLE tq_outbox (
    seq {seq},
    task VARCHAR(36) NOT NULL,
    type VARCHAR(255) NOT NULL,
    queue VARCHAR(255) NOT NULL,
    created_ms BIGINT NOT NULL,
    data {data} NOT NULL,
    sent_ms BIGINT,
    error TEXT
)""",
    "tq_outbox_relay": """
CREATE TABLE tq_outbox_relay (
    id INTEGER NOT NULL PRIMARY KEY,
    holder VARCHAR(255) NOT NULL,
    until_ms BIGINT NOT NULL
)""",
}
_CREATION_LOCK: Final = int.from_bytes(b"tqoutbox")
_TYPES: Final = {
    "postgresql": {"seq": "BIGSERIAL PRIMARY KEY", "data": "BYTEA"},
    "sqlite": {"seq": "INTEGER PRIMARY KEY AUTOINCREMENT", "data": "BLOB"},
}


def statements(kind: str) -> list[str]:
    """Return the SQL statements that create the outbox tables, for your own migrations.

    Args:
        kind: ``"postgresql"`` or ``"sqlite"``.

    Raises:
        ConfigError: ``kind`` is neither of these.
    """
    if not isinstance(kind, str) or kind not in _TYPES:
        raise ConfigError(
            f'invalid kind {quote_safely(kind)}: statements exist for "postgresql" and "sqlite". '
            "In a Django project, run "
            "`manage.py migrate`"
        )
    return [table.format(**_TYPES[kind]).strip() for table in _TABLES.values()]


def open_database(url: str) -> Database:
    """Return the database at ``postgresql://user@host/name`` or ``sqlite:///shop.db``, without connecting.

    It may be one of SQLAlchemy's URLs. Raises ConfigError for an invalid address.
    """
    match = re.fullmatch(r"(\w+)(?:\+\w+)?://([^\0]*)", url.lstrip()) if isinstance(url, str) else None
    kind, rest = (match[1].lower(), match[2]) if match else ("", "")
    if kind in ("postgresql", "postgres"):
        return Postgresql(to_libpq_url(url))
    if kind == "sqlite" and rest.startswith("/"):
        return Sqlite(find_sqlite_path(rest[1:]))
    raise ConfigError(
        f"unsupported database address {f'{kind}://...' if kind else quote_safely(url)}. "
        "Use postgresql://USER@HOST/NAME or sqlite:///FILE. In a Django project, run `manage.py tq_outbox`"
    )


def open_named_database(option: str) -> Database:
    """Return the database of the ``--outbox`` option, or that of ``DATABASE_URL`` if the option has no value."""
    url = option or os.environ.get("DATABASE_URL")
    if not url:
        raise ConfigError(
            "--outbox needs a database. Pass its URL, as in `--outbox postgresql://USER@HOST/NAME`, or set DATABASE_URL"
        )
    return open_database(url)


def create_tables(url: str) -> None:
    """Create the outbox tables that do not exist yet. If you use migrations, run ``statements`` in one instead.

    Args:
        url: ``postgresql://...`` or ``sqlite:///...``. A missing SQLite file is created.

    Raises:
        ConfigError: the address is invalid, or the database is unavailable or rejects the statements.
    """
    database = open_database(url)
    with use_database(database):
        if isinstance(database, Sqlite):
            # Connecting creates the file if it is missing.
            sqlite3.connect(database.path).close()
            kind, exists = "sqlite", "SELECT 1 FROM sqlite_master WHERE name = ?"
        else:
            kind, exists = "postgresql", "SELECT 1 WHERE to_regclass(?) IS NOT NULL"
        with database.transaction():
            if database.is_postgresql:  # Several instances of an application may start at the same time.
                database.run(f"SELECT pg_advisory_xact_lock({_CREATION_LOCK})")
            for name, statement in zip(_TABLES, statements(kind), strict=True):
                if not database.run(exists, name):
                    database.run(statement)
