"""The outbox tables, and opening the database that holds them."""

import os
import re
import sqlite3
from typing import Final
from urllib.parse import parse_qsl, unquote

from tq.contrib.outbox.database import Database, use_database
from tq.contrib.outbox.postgresql import Postgresql
from tq.contrib.outbox.postgresql_urls import to_libpq_url
from tq.contrib.outbox.redact_urls import quote_safely, redact_url
from tq.contrib.outbox.sqlite import Sqlite
from tq.errors import ConfigError
from tq.util.warn_once import OnceLogger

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


# ---- SQLite URLs ----
# Finds the file of an SQLite URL, which may have SQLAlchemy's parameters and escapes, without importing SQLAlchemy.

_TRUE: Final = frozenset({"true", "yes", "on", "y", "t", "1"})
_RIVAL_FILES: Final = OnceLogger()


def find_sqlite_path(location: str) -> str:
    """Return the path that the text after ``sqlite:///`` refers to. Raises ConfigError if no relay can use it.

    A file whose name is that very text comes first, because a name can contain "?" and "%". SQLAlchemy decodes percent
    signs only from version 2.1 on, so an existing file decides that too.
    """
    name, *query = re.split(r"\?(?=\w+=|$)", location, maxsplit=1)
    parameters = dict(parse_qsl("".join(query)))
    is_uri = parameters.get("uri", "").lower() in _TRUE and unquote(name).startswith("file:")
    readings = [unquote(name, errors="surrogateescape"), name]
    if is_uri:
        readings = [unquote(re.sub(r"^file:(//(localhost)?(?=/))?", "", readings[0]), errors="surrogateescape")]
    existing = [path for path in dict.fromkeys([location, *readings]) if os.path.isfile(path)]
    if len(existing) > 1:
        _RIVAL_FILES.warn(
            location,
            "tq: the outbox uses the file %r, although its URL can also mean %r. If your application writes to the "
            "second file, move the first one away.",
            *existing[:2],
        )
    if location not in existing:
        _check_usable(readings[0], parameters if is_uri else {})
    creatable = [path for path in [*readings, location] if os.path.isdir(os.path.dirname(path) or ".")]
    return (existing or creatable or readings)[0]


def _check_usable(path: str, uri_parameters: dict[str, str]) -> None:
    if path in ("", ":memory:") or uri_parameters.get("mode") == "memory":
        raise ConfigError(
            "unsupported database address: the relay cannot reach an SQLite database in memory. Use sqlite:///FILE"
        )
    # A relay that locks the file in another way than the application does would corrupt it.
    unsupported = {
        "mode": uri_parameters.get("mode") == "ro",
        "vfs": "vfs" in uri_parameters,
        **{name: uri_parameters.get(name, "").lower() in _TRUE for name in ("immutable", "nolock")},
    }
    for name, is_set in unsupported.items():
        if is_set:
            raise ConfigError(
                f"unsupported database address: the relay must write to the SQLite file with its standard locks, which "
                f"the parameter `{name}` prevents. Remove it from the URLs of both the relay and the application"
            )
