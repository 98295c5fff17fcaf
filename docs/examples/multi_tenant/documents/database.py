"""The service's own data: its tenants, and a record for each document. SQLite stands in for your database."""

import os
import sqlite3
import sys
from contextlib import closing
from dataclasses import dataclass
from hashlib import sha256
from secrets import token_hex
from typing import Any

SCHEMA = """
CREATE TABLE IF NOT EXISTS tenants (name TEXT PRIMARY KEY, password_hash TEXT, callback_url TEXT, secret TEXT);
CREATE TABLE IF NOT EXISTS documents (tenant TEXT, name TEXT, task_id TEXT, state TEXT, PRIMARY KEY (tenant, name));
"""


@dataclass
class Record:
    task_id: str
    state: str  # processing, published, rejected, cancelled or failed


def query(sql: str, *parameters: str) -> list[Any]:
    with closing(sqlite3.connect(os.environ.get("DOCUMENTS_DB", "documents.db"), timeout=30)) as connection:
        connection.executescript(SCHEMA)
        with connection:
            return connection.execute(sql, parameters).fetchall()


def add_tenant(name: str, callback_url: str) -> tuple[str, str]:
    """Create a tenant, and return its password and the secret that signs its callbacks."""
    password, secret = token_hex(16), token_hex(32)
    query("INSERT INTO tenants VALUES (?, ?, ?, ?)", name, _hash(password), callback_url, secret)
    return password, secret


def has_password(tenant: str, password: str) -> bool:
    return bool(query("SELECT 1 FROM tenants WHERE name = ? AND password_hash = ?", tenant, _hash(password)))


def _hash(password: str) -> str:
    return sha256(password.encode()).hexdigest()  # A fast hash is enough for a long, random password.


def get_callback(tenant: str) -> tuple[str, str]:
    """Return the tenant's callback URL and signing secret."""
    [(url, secret)] = query("SELECT callback_url, secret FROM tenants WHERE name = ?", tenant)
    return url, secret


def start_record(tenant: str, name: str, task_id: str) -> None:
    """Create a document's record, unless the task's hook or an earlier request has already written it."""
    query(
        "INSERT INTO documents VALUES (?, ?, ?, 'processing') ON CONFLICT DO UPDATE "
        "SET task_id = excluded.task_id, state = excluded.state WHERE task_id != excluded.task_id",
        tenant,
        name,
        task_id,
    )


def finish_record(tenant: str, name: str, task_id: str, state: str) -> None:
    query("INSERT OR REPLACE INTO documents VALUES (?, ?, ?, ?)", tenant, name, task_id, state)


def find_record(tenant: str, name: str) -> Record | None:
    rows = query("SELECT task_id, state FROM documents WHERE tenant = ? AND name = ?", tenant, name)
    return Record(*rows[0]) if rows else None


def count_by_state(tenant: str) -> dict[str, int]:
    return dict(query("SELECT state, count(*) FROM documents WHERE tenant = ? GROUP BY state", tenant))


if __name__ == "__main__":
    print("password: {}\nsecret: {}".format(*add_tenant(*sys.argv[1:])))
