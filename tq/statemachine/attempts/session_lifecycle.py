"""A worker's life at the cluster: opened by it, closed by it, or ended by the leader when it gave no sign of life.

What a session still holds at its end is handled in the order of the tasks' ids. A lease that ran out counts as a crash,
not as an attempt; at ``crashes_max`` the task is poison.
"""

from __future__ import annotations

from collections.abc import Callable

from tq import limits
from tq.errors import Conflict, InvalidRequest, NotFound, PermissionDenied, TqError
from tq.model.enums import EventKind, Reason, State
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts import history
from tq.statemachine.attempts.report import release
from tq.statemachine.attempts.session_state import Session, read_leases
from tq.statemachine.commands import KeySessionOpen, LeasesExpire, SessionClose, SessionDrain, SessionOpen, SessionsEnd
from tq.statemachine.schedules import app_declared
from tq.statemachine.tasks.task import Event, Task
from tq.statemachine.tasks.transitions import emit, load, must_load, to_final, to_pending
from tq.store import keys
from tq.store.tables import Table


def open_session_with_key(entry: ApplyContext, command: KeySessionOpen) -> TqError | None:
    key = entry.keyring.keys.get(command.key)
    if key is None or key.ended_ms is not None:
        return PermissionDenied(f"cannot open a worker session: API key {command.key} has expired or was revoked")
    return open_session(entry, command, command.key)


def open_session(entry: ApplyContext, command: SessionOpen | KeySessionOpen, key: str | None = None) -> TqError | None:
    """A session that ended may be opened again: it is new then."""
    refused = _validate_open(command)
    if refused is not None:
        return refused
    known = entry.sessions.get(command.session)
    if known is not None:
        if (known.name, known.types, known.queues, known.key) == (command.name, command.types, command.queues, key):
            return None
        return Conflict(
            f"worker session {known.id.hex()} is already open with a different name, task types, queues or API key"
        )
    session = Session(command.session, command.name, command.types, command.queues, key)
    entry.sessions[session.id] = session
    session.save(entry.txn)
    entry.sessions_opened.append(session.id)
    return None


def close_session(entry: ApplyContext, command: SessionClose) -> None:
    _end_session(entry, command.session, lambda entry, task: release(entry, task, None))


def drain_session(entry: ApplyContext, command: SessionDrain) -> NotFound | None:
    """In the log, so that a worker is told even if the leader dies before its next heartbeat."""
    session = entry.sessions.get(command.session)
    if session is None:
        return NotFound(f"worker session {command.session.hex()} is not open. `tq workers` lists the connected workers")
    if not session.should_drain:
        session.should_drain = True
        entry.txn.put(Table.SESSIONS, session.id + keys.DRAIN_MARK, b"")
    return None


def end_sessions(entry: ApplyContext, command: SessionsEnd) -> None:
    for id in command.sessions:
        _end_session(entry, id, record_crash)


def expire_leases(entry: ApplyContext, command: LeasesExpire) -> None:
    """Those that are no longer held under that fence are passed over."""
    for id, fence in command.items:
        task = load(entry, id)  # type: ignore[arg-type]  # checked where the command was decoded
        if task is not None and task.state is State.RUNNING and task.fence == fence:
            record_crash(entry, task)


def record_crash(entry: ApplyContext, task: Task) -> None:
    history.record(entry, task, history.CRASHED, None, None)
    task.attempt -= 1
    task.crashes += 1
    emit(entry, EventKind.CRASHED, task, task.crashes)
    if task.is_cancelling:
        to_final(entry, task, Event.CRASH, State.CANCELLED)
    elif task.crashes >= entry.settings.crashes_max:
        to_final(entry, task, Event.CRASH, State.DEAD, Reason.POISON)
    else:
        to_pending(entry, task, Event.CRASH)


def _end_session(entry: ApplyContext, id: bytes, then: Callable[[ApplyContext, Task], None]) -> None:
    session = entry.sessions.get(id)
    if session is None:
        return
    txn = entry.txn
    for task, _fence in read_leases(txn, id):
        then(entry, must_load(entry, task))
    assert session.held_count == 0, f"session {id.hex()} ended but still holds tasks"
    del entry.sessions[id]
    txn.delete(Table.SESSIONS, id)
    txn.delete(Table.SESSIONS, id + keys.LAST_CLAIM_MARK)
    if session.should_drain:
        txn.delete(Table.SESSIONS, id + keys.DRAIN_MARK)
    entry.sessions_ended.append(id)
    app_declared.on_session_end(entry, id)


def _validate_open(command: SessionOpen | KeySessionOpen) -> InvalidRequest | None:
    chars = limits.NAME_CHARS_MAX
    if not 1 <= len(command.name) <= chars:
        return InvalidRequest.of("name", command.name, f"must have 1 to {chars} characters")
    for field, names, most in (
        ("types", command.types, limits.SESSION_TYPES_MAX),
        ("queues", command.queues, limits.SESSION_QUEUES_MAX),
    ):
        if not 1 <= len(names) <= most:
            return InvalidRequest.of(field, len(names), f"a worker session needs between 1 and {most} {field}")
        for name in names:
            if not 1 <= len(name) <= chars:
                return InvalidRequest.of(field, name, f"each name must have 1 to {chars} characters")
    return None
