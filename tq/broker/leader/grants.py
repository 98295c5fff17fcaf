"""What the leader withholds from a claim's grants, or adds to them, after the state machine has built them.

It can withhold the grants until the worker *confirms* the claim by repeating it.

An idle worker can be lost while its connections stay open. If it is granted a last attempt whose timeout ends before
the lease, the task would be dead without having run. Silence does not prove that a task has not started, because a
handler can hold the GIL. Withheld grants cannot have started, so ``attempt_timeouts.py`` counts a crash for them.

Rejected alternative: a new field in the grant. An older follower that relays the reply would reject it.
"""

from typing import Any, Final

from tq import limits
from tq.broker.core.principal import Principal
from tq.errors import Backpressure
from tq.model import cbor
from tq.model.enums import CRON_HEADER, FINAL_STATES, HOOK_HEADER, RUN_HEADER, STATE_NAMES, State
from tq.model.hooks import WatchedTask
from tq.model.positions import GRANT_ATTEMPT, GRANT_NEXT_RUN, GRANT_SPEC, GRANT_STEP_LOG, GRANT_WATCHED
from tq.model.task_spec import Spec, parse
from tq.protocol import messages as m
from tq.protocol.grants import CONFIRM_DETAIL, GrantRow, StepLogPage, decode_grants
from tq.statemachine.apply import StateMachine
from tq.statemachine.attempts.fallback import FallbackIndex
from tq.statemachine.durable import step_log
from tq.statemachine.log_formats import NEXT_RUN_FORMAT
from tq.statemachine.schedules import crons, next_run
from tq.statemachine.tasks import task as t
from tq.statemachine.views import last_log_lines, queries
from tq.statemachine.views.queries import log_time_ms
from tq.statemachine.views.task_view import task_error
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

CONFIRM_AFTER_MS: Final = 100
"""A claim that has waited less shows that its worker is alive, so a busy worker needs no further request."""


def needs_confirmation(txn: ReadTxn, grants: list[Any], waited_ms: int) -> bool:
    return waited_ms >= CONFIRM_AFTER_MS and any(_dies_at_timeout(txn, grant) for grant in decode_grants(grants))


def confirmation_request() -> Backpressure:
    return Backpressure("repeat this claim to receive its tasks", retry_after=0, detail={CONFIRM_DETAIL: True})


def _dies_at_timeout(txn: ReadTxn, grant: GrantRow) -> bool:
    if grant.timeout_ms is None or grant.timeout_ms > grant.lease_ms:
        return False
    task = t.read_task(txn, queries.id_of_spec(grant.spec))
    return task is not None and grant.attempt >= task.attempts_max


# ---- Handovers ----
#
# Tells a worker which of its tasks another release could take over, so that it does not dwell on a mismatch.


_RUN_HEADER_BYTES: Final = RUN_HEADER.encode()


def mark_handovers(txn: ReadTxn, fallbacks: FallbackIndex, session: bytes, grants: list[Any]) -> list[Any]:
    """Return the grants with ``can_hand_over`` set in the step histories that ``attach_inputs`` has added.

    A paused task is not marked. Its tries are patient, so that code that was only slow still recovers. A task
    that has just continued as new gets an empty history, because its arguments alone can be a mismatch.
    """
    marked = list(grants)  # The response is shared, so it must not be modified.
    for number, grant in enumerate(grants):
        row = GrantRow(*grant)
        if row.step_log is None and _RUN_HEADER_BYTES not in row.spec:  # This avoids parsing most specs.
            continue
        spec = parse(row.spec)
        if row.step_log is not None:
            page = StepLogPage.decode(row.step_log)
        elif txn.get(Table.KEYS, keys.original_content(spec.id)) is not None:  # Only `continue_as_new` stores this.
            page = StepLogPage(log_time_ms(txn), [], None)
        else:
            continue
        header = step_log.read_header_of(txn, spec.id)
        route = fallbacks.choose_route(session, spec.queue, spec.type, header.handovers)
        if not page.pause_tries and (route is not None or (header.may_return and session in fallbacks.workers)):
            history = list(page._replace(can_hand_over=True))
            marked[number] = [*row[:GRANT_STEP_LOG], history, *grant[GRANT_STEP_LOG + 1 :]]
    return marked


# ---- Scheduled runs ----


_CRON_MARK: Final = CRON_HEADER.encode()


def attach_next_runs(txn: ReadTxn, machine: StateMachine, grants: list[Any]) -> list[Any]:
    """Return the grants with the time of the scheduled run that each task's retries must not block."""
    if machine.format < NEXT_RUN_FORMAT or not crons.has_any(txn):
        return grants

    def read_spec(id: bytes) -> Spec:
        return parse(txn.get(Table.SPECS, id) or b"")

    grants = list(grants)  # The response is shared, so it must not be modified.
    for number, grant in enumerate(grants):
        may_be_run = _CRON_MARK in grant[GRANT_SPEC]
        if not may_be_run and grant[GRANT_ATTEMPT] < limits.ATTEMPTS_SHORT:  # This saves most tasks a lookup.
            continue
        if (task := t.read_task(txn, queries.id_of_spec(grant[GRANT_SPEC]))) is None:
            continue
        limit_ms = next_run.find_member_limit_ms(txn, task, read_spec)
        if limit_ms is None and may_be_run:
            limit_ms = next_run.find_run_limit_ms(txn, machine.manifests, task, read_spec)
        if limit_ms is not None:
            grants[number] = [*grant, *[None] * (GRANT_NEXT_RUN - len(grant)), limit_ms]
    return grants


# ---- Watched tasks ----
#
# Adds the watched task to the grant of a completion hook, which saves the hook a read from the leader.
#
# A hook whose grant lacks the task reads it with GET_TASK, so every uncommon case is left to that request.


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
