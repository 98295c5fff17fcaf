"""Adds the watched task to the grant of a completion hook, which saves the hook a read from the leader.

A hook whose grant lacks the task reads it with GET_TASK, so every uncommon case is left to that request.
"""

from __future__ import annotations

from typing import Any, Final

from tq import limits
from tq.broker.core.principal import Principal
from tq.model import cbor
from tq.model.enums import FINAL_STATES, HOOK_HEADER, STATE_NAMES, State
from tq.model.hooks import WatchedTask
from tq.model.positions import GRANT_SPEC, GRANT_WATCHED
from tq.protocol import messages as m
from tq.statemachine.apply import StateMachine
from tq.statemachine.tasks import task as t
from tq.statemachine.views import last_log_lines, queries
from tq.statemachine.views.task_view import task_error
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

_HOOK_MARK: Final = HOOK_HEADER.encode()


def attach_watched(txn: ReadTxn, machine: StateMachine, principal: Principal, grants: list[Any]) -> list[Any]:
    """Return the grants with the watched tasks that ``principal`` may read, as far as they fit a byte budget."""
    if not principal.permissions & m.GetTask.ACCESS.permissions:
        return grants
    grants = list(grants)  # The response is shared, so it must not be modified.
    budget = limits.GRANT_WATCHED_BYTES_MAX
    for number, grant in enumerate(grants):
        spec = grant[GRANT_SPEC]
        if len(spec) > limits.WATCHED_SPEC_BYTES_MAX or _HOOK_MARK not in spec:  # This saves other tasks a lookup.
            continue
        watched_id = txn.get(Table.KEYS, keys.watched_by(queries.id_of_spec(spec)))
        if watched_id is not None and (watched := _read(txn, machine, principal, watched_id)) is not None:
            budget -= watched.size_bytes
            if budget < 0:
                break
            grants[number] = [*grant, *[None] * (GRANT_WATCHED - len(grant)), list(watched)]
    return grants


def _read(txn: ReadTxn, machine: StateMachine, principal: Principal, id: bytes) -> WatchedTask | None:
    task = t.read_task(txn, id)
    if task is None:
        return None
    if task.state not in FINAL_STATES or machine.queue_name(task.queue) not in principal.queues:
        return None
    # A stored spec lacks the dependencies, and the hook may not need a large payload.
    if task.flags & t.HAS_PARENTS or task.spec_bytes > limits.WATCHED_SPEC_BYTES_MAX:
        return None
    result = error = None
    if task.state is State.COMPLETED:
        stored = txn.get(Table.RESULTS, id)
        result = None if stored is None else cbor.loads_shaped(stored)
    elif principal.queues.is_unrestricted:
        error = last_log_lines.add_to_error(txn, task, task_error(txn, task, None))
    else:  # An error can mention tasks in hidden queues.
        return None
    spec = txn.get(Table.SPECS, id) or b""
    return WatchedTask(machine.index, spec, STATE_NAMES[task.state], t.REASON_NAMES[task.reason], result, error)
