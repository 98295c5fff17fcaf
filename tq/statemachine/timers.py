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
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts import history
from tq.statemachine.attempts.retries import fail
from tq.statemachine.commands import WORKFLOW_RULES_FORMAT, Advance, Timer
from tq.statemachine.durable import undo
from tq.statemachine.limits import key_limits, queue_limits
from tq.statemachine.tasks import bulk_jobs, cancel, retention, unique_ttl
from tq.statemachine.tasks.task import Event, Task
from tq.statemachine.tasks.transitions import must_load, save, stop_result_ttl, to_final, to_pending
from tq.statemachine.workflows import dependencies, group_transitions, inputs, retention_refs
from tq.store import keys
from tq.store.tables import Table

_TIMED_OUT_ERROR: Final = ["TimedOut", stored_text.TIMED_OUT, ""]


def advance(entry: ApplyContext, command: Advance) -> int | TqError:
    """Answer how many timers rang."""
    if not 1 <= command.limit <= limits.ENTRY_OPERATIONS_MAX:
        return InvalidRequest.of("limit", command.limit, f"must be between 1 and {limits.ENTRY_OPERATIONS_MAX}")
    kind = command.kind
    entry.referrer_cache = {}
    if kind == Timer.RETENTION:
        return retention.enforce_retention(entry, command.limit)
    if kind == Timer.CRON:
        return 0  # each has a command of its own
    txn = entry.txn
    start, stop = keys.timers_until(kind, entry.time_ms)
    rows = txn.scan(Table.TIMERS, start, stop, command.limit)
    for place, (key, _) in enumerate(rows):
        if entry.is_read_budget_spent:
            return place  # the next entry goes on
        id = key[9:]
        if kind in _ONE_SHOT_HANDLERS:
            txn.delete(Table.TIMERS, key)
            _ONE_SHOT_HANDLERS[kind](entry, id)
        elif kind in _ID_HANDLERS:
            _ID_HANDLERS[kind](entry, id)
        else:
            task = must_load(entry, id)
            if kind == Timer.TIMEOUT:
                fail(entry, task, history.TIMED_OUT, None, _TIMED_OUT_ERROR, command.draw, place)
            else:
                _TASK_HANDLERS[kind](entry, task)
    return len(rows)


def _on_deadline(entry: ApplyContext, task: Task) -> None:
    if task.state is State.RUNNING:
        history.record(entry, task, history.DEADLINE, None, None)
    cancel.cancel_children(entry, task, limits.CANCEL_GRACE_MS_DEFAULT)
    to_final(entry, task, Event.DEADLINE, State.DEAD, Reason.DEADLINE)


def _on_grace_over(entry: ApplyContext, task: Task) -> None:
    history.record(entry, task, history.CANCELLED, None, None)
    to_final(entry, task, Event.GRACE, State.CANCELLED)


def _on_result_ttl(entry: ApplyContext, task: Task) -> None:
    stop_result_ttl(entry, task)
    if entry.state_format >= WORKFLOW_RULES_FORMAT:
        is_asked = retention_refs.find_referrer(entry, task, is_over_capacity=True) is not None
    else:
        is_asked = task.member is not None and inputs.find_purge_blocker(entry.txn, task) is not None
    if not is_asked:  # else it goes with the task
        entry.txn.delete(Table.RESULTS, task.id)
    save(entry, task)


_ONE_SHOT_HANDLERS: Final[dict[int, Callable[[ApplyContext, bytes], None]]] = {
    Timer.OPERATION: bulk_jobs.expire_operation,
    Timer.TOMBSTONE: retention.expire_tombstone,
    Timer.UNIQUE: unique_ttl.on_timer,
    Timer.KEYS_SET: key_limits.apply_queue_settings,
}
_ID_HANDLERS: Final[dict[int, Callable[[ApplyContext, bytes], None]]] = {
    Timer.KEY: keyring.on_timer,
    Timer.QUEUE_LIMIT: queue_limits.on_timer,
    Timer.KEY_LIMIT: key_limits.on_timer,
    Timer.GROUP_OPEN: group_transitions.on_timer,
    Timer.GROUP_KEPT: group_transitions.on_timer,
}
"""These see to their rows themselves."""
_TASK_HANDLERS: Final[dict[int, Callable[[ApplyContext, Task], None]]] = {
    Timer.DUE: lambda entry, task: to_pending(entry, task, Event.DUE),
    Timer.EXPIRES: lambda entry, task: to_final(entry, task, Event.EXPIRE, State.EXPIRED),
    Timer.DEADLINE: _on_deadline,
    Timer.GRACE: _on_grace_over,
    Timer.RESULT_TTL: _on_result_ttl,
    Timer.KEPT: retention.expire_task,
    Timer.UNDO: undo.on_timer,
    Timer.WAKE: dependencies.resume,
}
