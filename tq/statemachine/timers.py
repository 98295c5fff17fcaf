"""ADVANCE: what is due by log time happens. One kind at a time, at most ``limit``
timers an entry, the earliest first."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from tq import limits
from tq.errors import InvalidRequest, TqError
from tq.model.enums import Reason, State
from tq.statemachine import stored_text
from tq.statemachine.access import keyring
from tq.statemachine.apply_context import Entry
from tq.statemachine.attempts import history
from tq.statemachine.attempts.retries import fail
from tq.statemachine.commands import WORKFLOW_RULES, Advance, Timer
from tq.statemachine.durable import undo
from tq.statemachine.limits import key_limits, queue_limits
from tq.statemachine.tasks import bulk_jobs, cancel, retention, unique_ttl
from tq.statemachine.tasks.task import Event, Task
from tq.statemachine.tasks.transitions import end_result_ttl, must_load, save, to_end, to_pending
from tq.statemachine.workflows import dependencies, group_transitions, inputs, retention_refs
from tq.store import keys
from tq.store.tables import Table

_TIMED_OUT: Final = ["TimedOut", stored_text.TIMED_OUT, ""]


def advance(entry: Entry, command: Advance) -> int | TqError:
    """Answer how many timers rang."""
    if not 1 <= command.limit <= limits.ENTRY_OPERATIONS_MAX:
        return InvalidRequest.of("limit", command.limit, f"must be between 1 and {limits.ENTRY_OPERATIONS_MAX}")
    kind = command.kind
    entry.askers = {}
    if kind == Timer.RETENTION:
        return retention.retain(entry, command.limit)
    if kind == Timer.CRON:
        return 0  # each has a command of its own
    txn = entry.txn
    start, stop = keys.timers_until(kind, entry.time_ms)
    rows = txn.scan(Table.TIMERS, start, stop, command.limit)
    for place, (key, _) in enumerate(rows):
        if entry.has_read_enough:
            return place  # the next entry goes on
        id = key[9:]
        if kind in _FORGOTTEN:
            txn.delete(Table.TIMERS, key)
            _FORGOTTEN[kind](entry, id)
        elif kind in _ON_ID:
            _ON_ID[kind](entry, id)
        else:
            task = must_load(entry, id)
            if kind == Timer.TIMEOUT:
                fail(entry, task, history.TIMED_OUT, None, _TIMED_OUT, command.draw, place)
            else:
                _ON_TASK[kind](entry, task)
    return len(rows)


def _deadline(entry: Entry, task: Task) -> None:
    if task.state is State.RUNNING:
        history.record(entry, task, history.DEADLINE, None, None)
    cancel.abandon(entry, task, limits.CANCEL_GRACE_MS_DEFAULT)
    to_end(entry, task, Event.DEADLINE, State.DEAD, Reason.DEADLINE)


def _grace(entry: Entry, task: Task) -> None:
    history.record(entry, task, history.CANCELLED, None, None)
    to_end(entry, task, Event.GRACE, State.CANCELLED)


def _result_ttl(entry: Entry, task: Task) -> None:
    end_result_ttl(entry, task)
    if entry.state_format >= WORKFLOW_RULES:
        is_asked = retention_refs.who(entry, task, is_crowded=True) is not None
    else:
        is_asked = task.member is not None and inputs.taker_round(entry.txn, task) is not None
    if not is_asked:  # else it goes with the task
        entry.txn.delete(Table.RESULTS, task.id)
    save(entry, task)


_FORGOTTEN: Final[dict[int, Callable[[Entry, bytes], None]]] = {
    Timer.OPERATION: bulk_jobs.forget,
    Timer.TOMBSTONE: retention.forget_tombstone,
    Timer.UNIQUE: unique_ttl.on_timer,
    Timer.KEYS_SET: key_limits.settings_changed,
}
_ON_ID: Final[dict[int, Callable[[Entry, bytes], None]]] = {
    Timer.KEY: keyring.on_timer,
    Timer.QUEUE_LIMIT: queue_limits.on_timer,
    Timer.KEY_LIMIT: key_limits.on_timer,
    Timer.GROUP_OPEN: group_transitions.on_timer,
    Timer.GROUP_KEPT: group_transitions.on_timer,
}
"""These see to their rows themselves."""
_ON_TASK: Final[dict[int, Callable[[Entry, Task], None]]] = {
    Timer.DUE: lambda entry, task: to_pending(entry, task, Event.DUE),
    Timer.EXPIRES: lambda entry, task: to_end(entry, task, Event.EXPIRE, State.EXPIRED),
    Timer.DEADLINE: _deadline,
    Timer.GRACE: _grace,
    Timer.RESULT_TTL: _result_ttl,
    Timer.KEPT: retention.leave,
    Timer.UNDO: undo.on_timer,
    Timer.WAKE: dependencies.go_on,
}
