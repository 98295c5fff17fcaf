"""Inserts and searches outbox rows through a Django connection. The ORM would use the current thread's instead."""

import sqlite3
from collections.abc import Collection, Iterable, Iterator
from contextlib import nullcontext
from itertools import batched
from typing import Any, Final

from django.db import Error, transaction

from tq.client.operations.outbox import OutboxEntry, read_row
from tq.contrib.django.commit_hooks import get_transaction
from tq.contrib.outbox.database import read_mysql_code
from tq.contrib.outbox.inserts import COLUMNS, build_rows, explain_missing_table
from tq.limits import BATCH_TASKS_MAX, MIB
from tq.model.cbor import dumps
from tq.model.task_spec import Spec

MIGRATE_REMEDY: Final = "run `manage.py migrate`."
UNSUPPORTED_VENDORS: Final = ("oracle", "microsoft")
"""The databases that lack SQL which the outbox needs, such as ``LIMIT``."""
STATEMENT_BYTES: Final = MIB
"""The most task data in a statement. A MySQL driver can double it, and MariaDB accepts only 16 MiB by default."""

Key = tuple[str, str]
"""The kind and the text of a key that makes the order of submissions matter."""

_CREATED, _DATA = COLUMNS.index("created_ms"), COLUMNS.index("data")
_PAGE_ROWS: Final = 200
_SEARCHED_VALUES_MAX: Final = 50  # With more, the database would take longer than decoding every row.
_SQLITE_REFUSALS: Final = (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED, sqlite3.SQLITE_READONLY)
_MYSQL_REFUSALS: Final = (1290, 1792, 1836)  # The server or the transaction is read-only.


# ---- Inserting ----


def insert(
    connection: Any, entries: list[OutboxEntry], created_ms: int, *, is_marked: bool = False, is_numbered: bool = False
) -> list[int]:
    """Insert a row for each entry. With ``is_numbered``, return the rows' numbers.

    With ``is_marked``, the rows get the relay's mark for "possibly sent".
    """
    rows = [(*row, row[_CREATED] if is_marked else None) for row in build_rows(entries, created_ms)]
    returns = is_numbered and connection.features.can_return_rows_from_bulk_insert
    seqs: list[int] = []
    with explain_missing_table(MIGRATE_REMEDY), connection.cursor() as cursor:
        for part in _split(rows, 1 if is_numbered and not returns else BATCH_TASKS_MAX):
            if connection.vendor == "mysql" and len(part[0][_DATA]) > STATEMENT_BYTES:
                seqs.append(_insert_in_pieces(connection, cursor, part[0]))
                continue
            _execute_insert(cursor, part, " RETURNING seq" if returns else "")
            if is_numbered:
                seqs += sorted(seq for (seq,) in cursor.fetchall()) if returns else [cursor.lastrowid]
    return seqs


def insert_if_writable(
    connection: Any, entries: list[OutboxEntry], created_ms: int, *, is_marked: bool, is_numbered: bool
) -> list[int] | None:
    """Like ``insert``, but return None if the open transaction cannot write. The transaction then stays usable."""
    record = get_transaction(connection)
    if record.can_write is None and connection.vendor == "postgresql":
        # A failed insert would abort the transaction, and a savepoint would cost two statements.
        with connection.cursor() as cursor:
            cursor.execute("SHOW transaction_read_only")
            record.can_write = cursor.fetchone()[0] == "off"
    if record.can_write is False:  # SQLite's lock may be free by now, but a row would overtake the earlier tasks.
        return None
    try:
        return insert(connection, entries, created_ms, is_marked=is_marked, is_numbered=is_numbered)
    except Error as error:
        sqlite_code = getattr(error.__cause__, "sqlite_errorcode", 0) & 0xFF  # The higher bits give details.
        if sqlite_code not in _SQLITE_REFUSALS and read_mysql_code(error) not in _MYSQL_REFUSALS:
            raise
    record.can_write = False
    return None


def change_rows(connection: Any, statement: str, seqs: list[int], condition: str = "") -> None:
    """Apply an UPDATE or DELETE statement to the rows with these numbers. ``condition`` continues its WHERE clause."""
    for part in batched(seqs, BATCH_TASKS_MAX, strict=False):
        with connection.cursor() as cursor:
            cursor.execute(f"{statement} WHERE seq IN ({', '.join(map(str, part))}){condition}")


def withdraw(connection: Any, seqs: list[int]) -> None:
    """Delete rows that the connection's open transaction has inserted, or else keep it from committing them."""
    try:
        change_rows(connection, "DELETE FROM tq_outbox", seqs)
    except Error:  # The transaction has already failed, and this error would hide the cause.
        connection.needs_rollback = True


def _split(rows: list[tuple[Any, ...]], rows_max: int) -> Iterator[list[tuple[Any, ...]]]:
    """Group the rows into statements. A row that is larger than ``STATEMENT_BYTES`` gets its own."""
    part: list[tuple[Any, ...]] = []
    size = 0
    for row in rows:
        if part and (len(part) == rows_max or size + len(row[_DATA]) > STATEMENT_BYTES):
            yield part
            part, size = [], 0
        part.append(row)
        size += len(row[_DATA])
    if part:
        yield part


def _execute_insert(cursor: Any, rows: list[tuple[Any, ...]], suffix: str = "") -> None:
    placeholders = ", ".join([f"({'%s, ' * len(COLUMNS)}%s)"] * len(rows))
    statement = f"INSERT INTO tq_outbox ({', '.join(COLUMNS)}, sent_ms) VALUES {placeholders}{suffix}"
    cursor.execute(statement, [value for row in rows for value in row])


def _insert_in_pieces(connection: Any, cursor: Any, row: tuple[Any, ...]) -> int:
    """Insert a large row into MySQL, and return its number."""
    data = row[_DATA]
    with transaction.atomic(using=connection.alias) if connection.autocommit else nullcontext():
        _execute_insert(cursor, [(*row[:_DATA], b"", *row[_DATA + 1 :])])
        seq: int = cursor.lastrowid
        for start in range(0, len(data), STATEMENT_BYTES):
            piece = data[start : start + STATEMENT_BYTES]
            cursor.execute("UPDATE tq_outbox SET data = CONCAT(data, %s) WHERE seq = %s", [piece, seq])
    return seq


# ---- Searching ----


def list_keys(specs: Iterable[Spec]) -> Iterator[Key]:
    for spec in specs:
        if spec.order_key is not None:
            yield "order", spec.order_key
        if spec.unique is not None:
            yield "unique", spec.unique[0]
        if spec.debounce is not None:
            yield "debounce", spec.debounce[0]


def find_oldest_with_key(connection: Any, keys: set[Key], before: int | None = None) -> int | None:
    """Return the creation time of the first waiting row that has one of the keys, or None. See ``search``."""
    rows = search(connection, [text for _kind, text in keys], before)
    return next((created_ms for created_ms, data in rows if not keys.isdisjoint(list_keys(read_row(data)[0]))), None)


def search(connection: Any, values: Collection[bytes | str], before: int | None = None) -> Iterator[tuple[int, bytes]]:
    """Yield the creation time and the data of the waiting rows that may contain one of these IDs or keys.

    The database looks for their encodings, which is far quicker than decoding every row. With ``before``, only rows
    with a lower number count.
    """
    encodings = [
        value if isinstance(value, bytes) else dumps(value.encode(errors="replace").decode()) for value in values
    ]
    if len(encodings) > _SEARCHED_VALUES_MAX:
        encodings = []
    contains = "INSTR(data, %s) > 0" if connection.vendor == "sqlite" else "POSITION(%s IN data) > 0"
    condition = f" AND ({' OR '.join([contains] * len(encodings))})" if encodings else ""
    condition += "" if before is None else f" AND seq < {before}"
    query = f"SELECT seq, created_ms, data FROM tq_outbox WHERE error IS NULL AND seq > %s{condition} ORDER BY seq"
    after = 0
    while True:
        with connection.cursor() as cursor:
            cursor.execute(f"{query} LIMIT {_PAGE_ROWS}", [after, *encodings])
            rows = cursor.fetchall()
        yield from ((created_ms, bytes(data)) for _seq, created_ms, data in rows)
        if len(rows) < _PAGE_ROWS:
            return
        after = rows[-1][0]
