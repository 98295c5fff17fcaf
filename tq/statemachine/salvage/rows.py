"""The record of what a salvage could not derive, and the row operations that all repairs share."""

from collections.abc import Iterator, Mapping

import attrs

from tq.statemachine.commands import Timer
from tq.statemachine.table_scan import scan
from tq.statemachine.tasks import task as t
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn


@attrs.define
class Losses:
    """The data that the intact rows do not determine.

    Attributes:
        incomplete: The tasks that the caller must cancel, and the part that each one has lost.
        affected: The tasks and groups that continue, and the part that each one has lost.
        definitions: The lost limits and schedules that other rows reveal, such as ``limit 'api'``.
    """

    incomplete: dict[bytes, str] = attrs.Factory(dict)
    affected: dict[bytes, str] = attrs.Factory(dict)
    definitions: set[str] = attrs.Factory(set)


def read_tasks(txn: ReadTxn) -> Iterator[t.Task]:
    return (t.unpack(id, raw) for id, raw in scan(txn, Table.TASKS))


def read_suffixes(txn: ReadTxn, prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the rows of KEYS that have a prefix, without that prefix."""
    return ((key.removeprefix(prefix), value) for key, value in scan(txn, Table.KEYS, prefix))


def add_if_missing(txn: Txn, table: Table, key: bytes, value: bytes = b"") -> None:
    if txn.get(table, key) is None:
        txn.put(table, key, value)


def delete_prefix(txn: Txn, table: Table, prefix: bytes) -> None:
    for key, _ in scan(txn, table, prefix):
        txn.delete(table, key)


def replace_timers(txn: Txn, kind: Timer, times_ms: Mapping[bytes, int | None]) -> None:
    """Replace all timers of one kind. A time of 0 or None means no timer."""
    delete_prefix(txn, Table.TIMERS, bytes([kind]))
    txn.put_many(Table.TIMERS, [(keys.timer(kind, time_ms, id), b"") for id, time_ms in times_ms.items() if time_ms])
