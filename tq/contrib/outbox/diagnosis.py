"""Looks into an outbox for ``tq doctor``, ``tq explain`` and ``tq erase``, because the brokers cannot see its rows."""

import threading
from typing import Final, NamedTuple

from tq.client.operations.outbox import read_row
from tq.contrib.outbox.admin import RECENT_MS, OutboxStatus, describe_brokers, find_relay, read_brokers, read_status
from tq.contrib.outbox.database import Database, use_database
from tq.contrib.outbox.destinations import split_type
from tq.contrib.outbox.relay_lease import HANDOVER_AFTER_MS, LEASE_MS
from tq.contrib.outbox.rows import escape_unprintable
from tq.limits import ID_BYTES
from tq.model.owners import owner_of, owner_tag
from tq.model.task_spec import Spec
from tq.system import RealClock
from tq.util.quantities import pluralize
from tq.util.shell_quote import command
from tq.util.units import format_duration

WATCH_S: Final = 3.0
"""How long the oldest row must stay to count as stalled. A row's age proves nothing, as it may have just committed."""
WATCH_POLL_S: Final = 0.1
TAKEOVER_S: Final = (LEASE_MS + HANDOVER_AFTER_MS) / 1000
BATCHES_CHECKED_MAX: Final = 20
PAGE_ROWS: Final = 200
START_RELAY: Final = "start a relay with `tq worker MODULE --outbox DATABASE`. If one is running, check its log"


class Finding(NamedTuple):
    text: str
    is_problem: bool


class OutboxTask(NamedTuple):
    """A task in the outbox, with an explanation of why it is there and what to do next."""

    row: int
    type: str
    queue: str
    is_rejected: bool
    why: str
    advice: str


def check_outbox(database: Database) -> list[Finding]:
    """Report whether rows are being sent, and whether any were rejected. Raises ConfigError."""
    is_moving = _is_oldest_row_sent(database)
    status = read_status(database)
    findings = [_describe_backlog(status, is_moving=is_moving or not status.waiting)]
    if status.refused:
        text = f"The brokers rejected {pluralize(status.refused, 'row')}. `tq outbox DATABASE --status` shows why"
        findings.append(Finding(text, is_problem=True))
    return findings


def _is_oldest_row_sent(database: Database) -> bool:
    """Return whether no row is waiting, or the oldest one stops waiting within ``WATCH_S``."""
    clock = RealClock()
    deadline_ms = clock.monotonic_ms() + WATCH_S * 1000
    with use_database(database):
        with database.read_only():
            ((seq,),) = database.run("SELECT MIN(seq) FROM tq_outbox WHERE error IS NULL")
        while seq is not None:
            with database.read_only():
                if not database.run("SELECT 1 FROM tq_outbox WHERE seq = ? AND error IS NULL", seq):
                    break
            if clock.monotonic_ms() >= deadline_ms:
                return False
            threading.Event().wait(WATCH_POLL_S)
    return True


def _describe_backlog(status: OutboxStatus, *, is_moving: bool) -> Finding:
    summary = f"Outbox: {status.backlog}"
    if is_moving:
        return Finding(summary, is_problem=False)
    brokers = f". The oldest row {describe_brokers(status.brokers)}" if status.brokers else ""
    if status.recent_relay is None:
        text = f"{summary}, and no relay is sending them. To send them, {START_RELAY}{brokers}"
        return Finding(text, is_problem=True)
    text = f"{summary}, but relay {status.recent_relay} is not sending the oldest row. Check its log{brokers}"
    # If the active relay has just died, another one takes over when its lease expires.
    return Finding(text, is_problem=status.relay is None or status.oldest > TAKEOVER_S)


def find_task(database: Database, digits: str) -> OutboxTask | None:
    """Return the oldest task in the outbox whose ID starts with these hexadecimal digits. Raises ConfigError."""
    columns = "seq, type, queue, created_ms, error"
    with use_database(database), database.read_only():
        query = f"SELECT {columns} FROM tq_outbox WHERE REPLACE(task, '-', '') LIKE ? ORDER BY seq LIMIT 1"
        rows = database.run(query, f"{digits}%")
        if not rows and len(digits) == 2 * ID_BYTES:
            # A workflow is one row, which is labelled with its first task. Its other IDs appear only in the data.
            id = bytes.fromhex(digits)
            query = f"SELECT data, {columns} FROM tq_outbox WHERE {_build_search(database)} ORDER BY seq"
            query += f" LIMIT {BATCHES_CHECKED_MAX}"
            rows = [values for data, *values in database.run(query, id) if _creates(data, id)]
        relay = find_relay(database, RECENT_MS)
    return _describe_task(relay, *rows[0]) if rows else None


def find_owned(database: Database, owner: str) -> list[Spec]:
    """Return an owner's tasks in the rows that are waiting. Raises ConfigError."""
    query = f"SELECT seq, data FROM tq_outbox WHERE error IS NULL AND seq > ? AND {_build_search(database)}"
    specs, after = list[Spec](), 0
    with use_database(database), database.read_only():
        while rows := database.run(f"{query} ORDER BY seq LIMIT {PAGE_ROWS}", after, owner_tag(owner).encode()):
            specs += [spec for _seq, data in rows for spec in _read(data)[0] if owner_of(spec.tags) == owner]
            after = rows[-1][0]
    return specs


def _build_search(database: Database) -> str:
    """Return the SQL condition that a row's data contains the bytes of the next parameter."""
    return "POSITION(? IN data) > 0" if database.is_postgresql else "INSTR(data, ?) > 0"


def _read(data: object) -> tuple[list[Spec], list[bytes]]:
    """Like ``read_row``, for a column that can have any type in a corrupt SQLite table."""
    return read_row(bytes(data)) if isinstance(data, bytes | memoryview) else ([], [])


def _creates(data: object, id: bytes) -> bool:
    """Return whether a row's data submits the task or group ``id``, instead of only referring to it."""
    specs, group_ids = _read(data)
    return id in group_ids or any(spec.id == id for spec in specs)


def _describe_task(
    relay: str | None, seq: int, type_column: object, queue: object, created_ms: object, error: object
) -> OutboxTask:
    if error is not None:
        why = f"rejected: the relay could not submit row {seq} of the outbox: {escape_unprintable(error)}"
        retry = command("tq outbox DATABASE --retry {}", seq)
        advice = f"fix the cause and run `{retry}`, or delete the row with `--drop {seq}`"
    else:
        age_s = max(0, RealClock().wall_ms() - created_ms) // 1000 if isinstance(created_ms, int) else 0
        why = f"in the outbox: it was submitted {format_duration(age_s)} ago as row {seq}, and no relay has sent it yet"
        advice = f"if it stays there, {START_RELAY if relay is None else f'check the log of relay {relay}'}"
        if brokers := read_brokers(type_column):
            advice += f". The task {describe_brokers(brokers)}"
    task_type = escape_unprintable(split_type(str(type_column))[0])
    return OutboxTask(seq, task_type, escape_unprintable(queue), error is not None, why, advice)
