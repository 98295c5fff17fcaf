"""Who changed what, when and from where, and what came of it: changes that decide about the work of others, or about
the cluster.

A row is CBOR ``[time_ms, by, address, what, facts, outcome]`` under a number that rises. There are at most
AUDIT_ROWS_MAX; those older than AUDIT_KEEP_MS go when others come, and are not shown before.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import attrs

from tq import limits
from tq.errors import TqError
from tq.model import cbor
from tq.model.enums import JOB_OPERATIONS
from tq.statemachine import commands as c
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.views.filters import Filter
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

PRUNED_PER_WRITE: Final = 10
_AMENDMENT_SCAN_ROWS: Final = 1_000  # rows of the previous page that are searched for amendments
AMENDS: Final = "amends"
"""A fact that marks a row as the result of an earlier one, which it replaces when the log is read.

Stored rows must stay identical on all versions, so a rejection that a row does not record gets a row of its own.
"""
REJECTED: Final = "rejected"
"""A fact of such a row: the number of tasks for which the change was rejected."""
Facts = dict[str, Any]


def write_note(entry: ApplyContext, command: c.AuditNote) -> None:
    write(
        entry,
        command.by,
        command.address,
        command.what,
        {str(name): value for name, value in command.facts},
        command.outcome,
    )


def write(entry: ApplyContext, by: str, address: str, what: str, facts: Facts, outcome: str) -> None:
    txn = entry.txn
    last = txn.scan_back(Table.META, keys.AUDIT, _KEY_RANGE_END, 1)
    number = _row_number(last[0][0]) + 1 if last else 0
    size = len(cbor.dumps(facts))
    if size > limits.AUDIT_DETAILS_BYTES_MAX:
        facts = {"bytes": size}
    row = cbor.dumps([entry.time_ms, by, address, what, facts, outcome])
    txn.put(Table.META, keys.AUDIT + keys.pack_u64(number), row)
    for key, raw in txn.scan(Table.META, keys.AUDIT, _KEY_RANGE_END, PRUNED_PER_WRITE):
        if (
            _row_number(key) + limits.AUDIT_ROWS_MAX > number
            and cbor.loads(raw)[0] + limits.AUDIT_KEEP_MS > entry.time_ms
        ):
            break
        txn.delete(Table.META, key)


def describe(command: c.Command) -> tuple[str, Facts]:
    """What a command changes: its name, and what of it people want to know."""
    return _DESCRIBERS[command.__class__](command)


def error_code(answer: object) -> str:
    return answer.code if isinstance(answer, TqError) else ""


@attrs.frozen
class AuditFilter:
    """Which rows. ``what``: a change, or the beginning of several."""

    by: str | None = None
    what: str = ""
    since_ms: int = 0


def read_page(
    txn: ReadTxn, now_ms: int, before: int | None = None, audit_filter: AuditFilter = AuditFilter()
) -> tuple[list[Facts], int | None]:
    """A page, the newest first, and where the next one begins; None: that was all. ``before``: from there on."""
    stop = _KEY_RANGE_END if before is None else keys.AUDIT + keys.pack_u64(before)
    since_ms = max(audit_filter.since_ms, now_ms - limits.AUDIT_KEEP_MS + 1)
    found: list[Facts] = []
    pairs = txn.scan_back(Table.META, keys.AUDIT, stop, limits.AUDIT_PAGE_MAX)
    amendments: list[Facts] = []
    newer = (
        []
        if before is None
        else txn.scan(Table.META, keys.AUDIT + keys.pack_u64(before), _KEY_RANGE_END, _AMENDMENT_SCAN_ROWS)
    )
    for _key, raw in reversed(newer):
        _is_replaced(_decode_row(raw), amendments)  # a row of the previous page can replace one of this page
    for key, raw in pairs:
        row = _decode_row(raw)
        if row["time_ms"] < since_ms:
            return found, None
        if _is_replaced(row, amendments):
            continue
        if audit_filter.by in (None, row["by"]) and row["what"].startswith(audit_filter.what):
            found.append({"number": _row_number(key), **row})
    return found, _row_number(pairs[-1][0]) if len(pairs) == limits.AUDIT_PAGE_MAX else None


_FIELDS: Final = ("time_ms", "by", "address", "what", "facts", "outcome")
_KEY_RANGE_END: Final = keys.prefix_end(keys.AUDIT)


def _decode_row(raw: bytes) -> Facts:
    return dict(zip(_FIELDS, cbor.loads(raw), strict=True))


def _is_replaced(row: Facts, amendments: list[Facts]) -> bool:
    """Return whether a newer row replaces ``row``, and remove its ``AMENDS`` marker. Pass rows newest first.

    Args:
        amendments: the rows that newer rows replace and that were not found yet. This function updates the list.
    """
    is_amendment = row["facts"].pop(AMENDS, False)
    facts = {name: value for name, value in row["facts"].items() if name != REJECTED}
    change = {"by": row["by"], "address": row["address"], "what": row["what"], "facts": facts}
    if is_amendment:
        amendments.append(change)
    elif change in amendments:
        amendments.remove(change)
        return True
    return False


def _row_number(key: bytes) -> int:
    return keys.unpack_u64(key[len(keys.AUDIT) :])


def _describe_job(command: c.JobStart) -> tuple[str, Facts]:
    wanted = attrs.asdict(Filter.from_command(command.filter))
    facts: Facts = {name: value for name, value in wanted.items() if value is not None}
    if "states" in facts:
        facts["states"] = [state.name.lower() for state in facts["states"]]
    return f"tasks.{JOB_OPERATIONS[command.verb]}", facts


_DESCRIBERS: Final[dict[type[c.Command], Callable[[Any], tuple[str, Facts]]]] = {
    c.QueueSet: lambda command: ("queue.set", {"queue": command.queue, **dict(command.changes)}),
    c.Retry: lambda command: ("tasks.retry", {"tasks": len(command.ids)}),
    c.RetryAlone: lambda command: ("tasks.retry", {"tasks": len(command.ids), "alone": True}),
    c.Purge: lambda command: ("tasks.purge", {"tasks": len(command.ids)}),
    c.JobStart: _describe_job,
    c.JobBegin: _describe_job,
    c.JobStop: lambda command: ("job.stop", {"job": command.operation.hex()}),
    c.KeyCreate: lambda command: (
        "key.create",
        {"key": command.key, "name": command.name, "permissions": command.permissions, "queues": command.queues},
    ),
    c.SessionDrain: lambda command: ("worker.drain", {"session": command.session.hex()}),
    c.CronSet: lambda command: ("cron.set", {"name": command.name, "expression": command.plan.get("expression")}),
    c.CronRemove: lambda command: ("cron.remove", {"name": command.name}),
    c.CronPause: lambda command: ("cron.pause" if command.is_paused else "cron.resume", {"name": command.name}),
    c.CronRun: lambda command: ("cron.run", {"name": command.name}),
    c.KeyRevoke: lambda command: ("key.revoke", {"key": command.key}),
    c.KeyRotate: lambda command: ("key.rotate", {"key": command.key}),
}
AUDITED_COMMANDS: Final = frozenset(_DESCRIBERS)
