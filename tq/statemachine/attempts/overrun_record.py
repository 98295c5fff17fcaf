"""The stored form of overruns, which ``overruns.py`` explains.

An overrun has one row under its session and fence. Each *resource* that it holds has an index row, whose value is the
key of that row. A resource is one of the kinds below, followed by an ID.
"""

from collections.abc import Iterator
from typing import NamedTuple

from tq.model import cbor
from tq.statemachine.limits import key_limit_record
from tq.statemachine.table_scan import scan
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn

TASK, ORDER_KEY, CONCURRENCY_KEY, NAMED_LIMIT, QUEUE, UNIQUE_KEY, SCHEDULE = (bytes([kind]) for kind in b"tocnqus")
"""The kinds of resources. ``TASK`` blocks nothing, and only leads from a task to its overruns."""


class Overrun(NamedTuple):
    """An attempt that the broker has ended, and whose handler may still be running.

    Attributes:
        resources: What it holds. If this is empty, the row only records that the handler has ended before its attempt.
        charges: The packed charges with which it holds the slots of named limits.
        schedule: The name of the schedule that it holds, or empty.
        skipped_runs: How many runs that schedule had skipped when the attempt ended.
    """

    session: bytes
    fence: int
    id: bytes
    started_ms: int
    ended_ms: int = 0
    type: str = ""
    worker: str = ""
    resources: tuple[bytes, ...] = ()
    charges: tuple[bytes, ...] = ()
    schedule: str = ""
    skipped_runs: int = 0

    def ids_of(self, kind: bytes) -> list[bytes]:
        """Return the IDs of its resources of one kind."""
        return [resource.removeprefix(kind) for resource in self.resources if resource.startswith(kind)]


def order_key(limit_id: bytes) -> bytes:
    """Return the resource of an order key, which is the same for the compensations that have borrowed the key."""
    return ORDER_KEY + key_limit_record.own_id(limit_id)


def schedule_runs(type_: int, name: str | None = None) -> bytes:
    """Return the resource of a schedule. Without ``name``, return the prefix for all schedules of the task type."""
    return SCHEDULE + keys.U32.pack(type_) + (b"" if name is None else keys.cron_id(name))


def read(txn: ReadTxn, session: bytes, fence: int) -> Overrun | None:
    raw = txn.get(Table.KEYS, keys.overrun(session, fence))
    return None if raw is None else _unpack(raw)


def read_all(txn: ReadTxn, session: bytes = b"") -> Iterator[Overrun]:
    """Yield the overruns of a session, or of all sessions."""
    return (_unpack(raw) for _key, raw in scan(txn, Table.KEYS, keys.overruns(session)))


def find(txn: ReadTxn, resource: bytes) -> Overrun | None:
    """Return an overrun that holds a resource, or any resource with this prefix."""
    prefix = keys.overrun_holds(resource)
    row = txn.first(Table.KEYS, prefix, keys.prefix_end(prefix) or b"")
    return None if row is None else _unpack(txn.get(Table.KEYS, row[1]) or b"")


def write(txn: Txn, overrun: Overrun) -> None:
    key = keys.overrun(overrun.session, overrun.fence)
    txn.put(Table.KEYS, key, cbor.dumps(list(overrun)))
    for resource in overrun.resources:
        txn.put(Table.KEYS, keys.overrun_hold(resource, overrun.session, overrun.fence), key)


def delete(txn: Txn, overrun: Overrun) -> None:
    txn.delete(Table.KEYS, keys.overrun(overrun.session, overrun.fence))
    for resource in overrun.resources:
        txn.delete(Table.KEYS, keys.overrun_hold(resource, overrun.session, overrun.fence))


def _unpack(raw: bytes) -> Overrun:
    return Overrun._make([tuple(field) if isinstance(field, list) else field for field in cbor.loads(raw)])
