"""The explanation of a task: a clause about its state, followed by each other clause that applies.

Tasks that the caller may not see are not named.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Final, cast
from uuid import UUID

from tq import limits
from tq.auth.permissions import ALL_QUEUES, QueueScope
from tq.model import step_record
from tq.model.enums import FINAL_STATES, PART_HISTORY, PROMISE_HEADERS, Reason, State
from tq.model.explain_facts import LAST_ERROR, Clause, WireFacts, clause, format_error, is_argument_error
from tq.model.task_spec import ON_NAMES, Spec, parse
from tq.statemachine.apply_context import ReadContext
from tq.statemachine.attempts import history, suspects
from tq.statemachine.blockers.find import AHEAD_MAX, find_limit_wait
from tq.statemachine.blockers.workers import Workers
from tq.statemachine.durable import cleanup_record, mailbox, pause_record, step_log, suspension_record
from tq.statemachine.explanation import cleanup, pending
from tq.statemachine.explanation.group import explain_group
from tq.statemachine.explanation.inquiry import (
    LISTED_MAX,
    Inquiry,
    check_cancelled_successor,
    check_predecessor,
    check_retry,
    check_withdrawal,
)
from tq.statemachine.hooks import trigger
from tq.statemachine.limits import key_limits, overtaking
from tq.statemachine.queues import queue_settings
from tq.statemachine.stored_text import VisibilityCheck
from tq.statemachine.tasks import debounce, stopping_holders, update
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.cancel import task_not_found
from tq.statemachine.tasks.duplicates import find_other_key_holder
from tq.statemachine.tasks.task import Task
from tq.statemachine.views.failures import find_last_error
from tq.statemachine.views.group_view import group_view
from tq.statemachine.views.notes import needs_worker_later
from tq.statemachine.views.task_findings import find_failing_step
from tq.statemachine.views.task_view import queue_and_type, task_view
from tq.statemachine.workflows import delegation, dependency_edges, group, inputs, parked_work, plans
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

STEP_RECORDS_WARNING: Final = limits.STEP_LOG_ROWS_MAX * 4 // 5
REPEAT_RECORDS_CHECKED: Final = 3
"""A run reports repeated steps as it ends, and the run that completes the task reports all of them."""

_Clauses = Iterator[Clause | None]


def explain(
    txn: ReadTxn,
    id: bytes,
    now_ms: int,
    workers: Workers | None,
    is_visible: VisibilityCheck = None,
    scope: QueueScope = ALL_QUEUES,
) -> tuple[list[Clause], WireFacts]:
    """Return the clauses about a task or group, and its view with further facts. ``Inquiry`` describes the arguments.

    Raises:
        NotFound: There is no such task or group.
    """
    if (task := t.read_task(txn, id)) is not None:
        facts = cast(WireFacts, task_view(txn, task, PART_HISTORY, limits.LIST_PAYLOAD_BYTES_MAX, is_visible))
        clauses = _explain_task(Inquiry(txn, now_ms, workers, is_visible, scope, facts), task)
    elif (record := group.read(txn, id)) is not None:
        facts = cast(WireFacts, group_view(record))
        clauses = explain_group(Inquiry(txn, now_ms, workers, is_visible, scope, facts), record)
    else:
        raise task_not_found(txn, id)
    return list(filter(None, clauses)), facts


def _explain_task(inquiry: Inquiry, task: Task) -> _Clauses:
    txn, facts, state = inquiry.txn, inquiry.facts, task.state
    if (delegated := inputs.read_delegate(txn, task.id)) and inquiry.may_see(delegated[0]):
        facts["returned"] = str(UUID(bytes=delegated[0]))
    if task_keys := _name_keys(parse(txn.get(Table.SPECS, task.id) or b"")):
        facts["keys"] = task_keys
    if state in (State.SCHEDULED, State.PENDING):
        update_obstacle, edit_obstacle = update.list_obstacles(ReadContext(txn), task, inquiry.now_ms)
        if update_obstacle:
            facts["update_obstacle"] = update_obstacle
        if edit_obstacle:
            facts["edit_obstacle"] = edit_obstacle
    yield from _check_state(inquiry, task)
    yield cleanup.check_support(txn, task)
    if state not in FINAL_STATES:
        yield from _check_outlook(inquiry, task)
    elif state is not State.COMPLETED and not (facts.get("is_undone") or facts.get("has_unwound")):
        yield from _check_retry_risks(inquiry, task)
    if state in (State.DEAD, State.SCHEDULED):
        yield _check_replayed_error(inquiry, task)
    yield _check_repeats(inquiry, task)
    yield check_withdrawal(inquiry, task)
    if "divergence" in facts:
        _check_fallbacks(inquiry, task)
    if state is not State.WAITING and "divergence" in facts:
        yield clause("paused_earlier", message=facts["divergence"]["message"])
    if state in queue_settings.LENGTH_STATES:
        yield from pending.check_queue(inquiry, task)
    if unread := mailbox.read_summary(txn, task.id).unread:
        facts["unread_signals"] = unread
        yield clause("unread_signals", count=unread)
    yield _check_history_size(txn, task)
    if state not in FINAL_STATES and task.named is not None and (error := task.named.snooze_error_in(task.fence)):
        facts["snooze_error"] = error
        yield clause("snooze_error", error=error)
    elif state is State.SCHEDULED:
        yield _find_last_error(facts)
    yield pending.check_slot_holders(inquiry)
    yield pending.check_overrun(inquiry, task)
    yield _check_hooks(inquiry, task)


def _name_keys(spec: Spec) -> dict[str, str]:
    rules = {
        "unique": spec.unique,
        "debounce": spec.debounce,
        "concurrency_key": spec.concurrency_key,
        "rate_key": spec.rate_key,
    }
    texts = {"idempotency_key": spec.idempotency_key, "order_key": spec.order_key, "fair_key": spec.fair_key}
    return {name: rule[0] for name, rule in rules.items() if rule} | {name: key for name, key in texts.items() if key}


def _check_state(inquiry: Inquiry, task: Task) -> _Clauses:
    """Yield the first clauses, which give the task's state and the reason for it."""
    if task.reason == Reason.CLEANUP:
        yield from _check_cleaning_up(inquiry, task)
    elif task.state in FINAL_STATES:
        yield from _check_finished(inquiry, task)
        yield cleanup.check_undone_child(inquiry, task)
        yield check_cancelled_successor(inquiry, task.id)
    else:
        failing_step = _check_failing_step(inquiry, task)
        if task.state is State.WAITING:
            yield from _check_waiting(inquiry, task)
        elif task.state is State.SCHEDULED:
            yield _check_successor(inquiry, task) or _check_scheduled(inquiry, task)
        elif task.state is State.PENDING:
            yield from pending.check_pending(inquiry, task)
        else:
            yield from _check_running(inquiry, task)
        yield failing_step
        if task.is_unwinding:
            yield clause("unwinding", state=cleanup_record.read_outcome(inquiry.txn, task)[0].name.lower())
            yield from cleanup.check_cleanup(inquiry, task)


# ---- Unfinished tasks ----


def _check_fallbacks(inquiry: Inquiry, task: Task) -> None:
    """Add the fallback workers that serve a paused task to the facts, and why one of them could not continue it."""
    facts, workers = inquiry.facts, inquiry.workers
    if workers is not None and (names := workers.list_fallbacks(facts["queue"], facts["type"])):
        facts["fallback_workers"] = names[:LISTED_MAX]
        pause = pause_record.read(inquiry.txn, task.id)
        if pause is not None and (mismatch := pause.describe_fallback()) is not None and mismatch[0] in names:
            facts["fallback_mismatch"] = list(mismatch)


def _check_waiting(inquiry: Inquiry, task: Task) -> _Clauses:
    """Yield why a task is waiting: it is paused, is an open promise, awaits a signal or other tasks, or sleeps."""
    txn, facts = inquiry.txn, inquiry.facts
    if task.reason == Reason.DIVERGED:
        pause, message = pause_record.read(txn, task.id), facts["divergence"]["message"]
        if pause is not None and pause.workers is not None:
            yield clause("paused.until_deploy", message=message)
        else:
            yield clause("paused", message=message, left=inquiry.ms_until(task.due_ms))
    elif task.reason == Reason.UNANSWERED:
        yield clause("waiting.as_promise", age=inquiry.ms_since(task.created_ms))
    elif delegation.is_restarting(txn, task):
        yield _check_restart(inquiry, task)
    else:
        wake_ms, signals = suspension_record.wake_time_ms(txn, task), suspension_record.awaited_signals(txn, task)
        has_dependencies = bool(dependency_edges.unresolved_edges(txn, task))
        if signals:
            facts["signals"] = list(signals[:LISTED_MAX])
            others = _check_dependencies(inquiry, task) if has_dependencies else None
            yield clause("waiting.for_signal", signals=facts["signals"], others=others)
        elif wake_ms is None or has_dependencies:
            yield _check_dependencies(inquiry, task)
        else:
            yield clause("waiting.asleep", left=inquiry.ms_until(wake_ms), is_backoff="failing_step" in facts)
        if wake_ms is not None and (signals or has_dependencies):
            yield clause("waiting.timeout", left=inquiry.ms_until(wake_ms))


def _check_restart(inquiry: Inquiry, task: Task) -> Clause:
    """Return why a task is waiting for the creation or the retry of the workflow that it has returned."""
    txn = inquiry.txn
    if not key_limits.has_order_turn(txn, task):
        return clause("waiting.for_order_turn")
    plan = plans.read_committed(txn, task)
    if plan is None or not plan.is_creating or parked_work.is_parked(txn, task.id):
        return clause("waiting.for_stopping_parts")
    inquiry.facts["created_parts"] = [plan.created, plan.stored]
    if not plan.awaited_room:
        return clause("waiting.for_plan", created=plan.created, total=plan.stored)
    queues = [queue for queue in plan.awaited_room if queue in inquiry.scope]
    return clause("waiting.for_plan_room", created=plan.created, total=plan.stored, queues=queues)


def _check_dependencies(inquiry: Inquiry, task: Task) -> Clause:
    """Return the first unfinished task, group or promise that a task waits for, and list them in the facts."""
    txn, facts = inquiry.txn, inquiry.facts
    unfinished = [
        (parent, condition, state.name.lower())
        for parent, condition in dependency_edges.unresolved_edges(txn, task)
        if (state := dependency_edges.read_state(txn, parent)[0]) is not None and state not in FINAL_STATES
    ]
    visible = [edge for edge in unfinished if inquiry.may_see(edge[0])]
    if unfinished and not visible:
        return clause("waiting.for_hidden")
    facts["waits_for"] = [[parent, ON_NAMES[condition], state] for parent, condition, state in visible[:LISTED_MAX]]
    if not visible:  # The broker updates dependents from a queue, and has not reached this task yet.
        ahead = facts["ahead"] = dependency_edges.count_edges_ahead(txn, task, AHEAD_MAX)
        return clause("waiting.for_broker", ahead=ahead or 0)
    (parent, condition, state_name), more = visible[0], len(visible) - 1
    promise = t.read_task(txn, parent)
    if promise is not None and promise.reason == Reason.UNANSWERED:
        queue, type_ = queue_and_type(txn, promise)
        facts["question"], age_ms = parent, inquiry.ms_since(promise.created_ms)
        return clause("waiting.for_promise", id=parent, type=type_, queue=queue, age=age_ms, more=more)
    return clause("waiting.for_dependency", need=_find_need(txn, parent, condition), state=state_name, more=more)


def _find_need(txn: ReadTxn, id: bytes, condition: int) -> Clause:
    return clause("need", id=id, is_group=group.read(txn, id) is not None, condition=condition)


def _check_successor(inquiry: Inquiry, task: Task) -> Clause | None:
    """Return a clause if a scheduled task is waiting only for its predecessor."""
    predecessor = stopping_holders.find_predecessor(inquiry.txn, task)
    is_due = task.is_awaiting_predecessor or task.due_ms <= inquiry.now_ms + stopping_holders.POLL_MS
    if predecessor is None or not is_due:
        return None
    inquiry.facts["due_in_ms"] = 0
    if predecessor == task.id:
        return clause("scheduled.after_own_attempt")
    return clause("scheduled.after_predecessor", predecessor=check_predecessor(inquiry, predecessor))


def _check_scheduled(inquiry: Inquiry, task: Task) -> Clause:
    """Return why a task's start is delayed. Unless the latest attempt explains the delay, it was requested."""
    due_in_ms = inquiry.facts["due_in_ms"] = inquiry.ms_until(task.due_ms)
    if suspects.is_waiting(inquiry.txn, task) and suspects.needs_turn(inquiry.txn, task):
        return clause("scheduled.as_suspect", crashes=task.crashes)
    due = clause("due", left=due_in_ms)
    if task.named is not None and is_argument_error(task.named.snooze_error_in(task.fence)):
        return clause("scheduled.bad_arguments", due=due)
    outcomes = [row[history.ROW_KIND] for row in history.read_rows(inquiry.txn, task)]
    match next((outcome for outcome in reversed(outcomes) if outcome != history.STALE), None):
        case history.FAILED | history.TIMED_OUT | history.CLEANUP_FAILED as outcome if (
            task.attempt or not task.is_unwinding
        ):
            attempt = clause("attempt", number=task.attempt, total=task.attempts_max)
            return clause("scheduled.for_retry", attempt=attempt, is_timeout=outcome == history.TIMED_OUT, due=due)
        case history.SNOOZED:
            return clause("scheduled.snoozed", due=due)
        case history.CRASHED if suspects.is_waiting(inquiry.txn, task):
            return clause("scheduled.after_crash", due=due)
    return clause("scheduled.after_lease" if task.is_unwinding else "scheduled", due=due)


def _check_running(inquiry: Inquiry, task: Task) -> _Clauses:
    attempt = clause("attempt", number=task.attempt, total=task.attempts_max)
    yield clause("running", worker=task.worker, elapsed=inquiry.ms_since(task.started_ms), attempt=attempt)
    if task.is_cancelling:
        yield clause("running.cancelled", left=inquiry.ms_until(task.grace_end_ms))
    if (wait := find_limit_wait(inquiry.txn, task, inquiry.now_ms)) is not None:
        yield from pending.check_limit_wait(inquiry, wait)


def _check_failing_step(inquiry: Inquiry, task: Task) -> Clause | None:
    step = find_failing_step(inquiry.txn, task)
    if step is None or step.error is None:
        return None
    name, error = str(step.name)[: limits.NAME_CHARS_MAX], format_error(step.error)
    inquiry.facts["failing_step"] = [name, step.tries, error]
    return clause("failing_step", name=name, tries=step.tries, error=error)


def _check_outlook(inquiry: Inquiry, task: Task) -> _Clauses:
    """Yield what will prevent an unfinished task from running as intended, whatever it is waiting for now."""
    facts, workers = inquiry.facts, inquiry.workers
    if task.state is State.SCHEDULED and task.ends_before_due:
        facts["ends_before_due"] = True
        yield clause("ends_before_due", option="expires_in" if 0 < task.expires_ms <= task.due_ms else "deadline")
    queue, type_ = facts["queue"], facts["type"]
    if workers is not None and needs_worker_later(task) and workers.lack_type(queue, type_, inquiry.scope):
        facts["has_worker"] = False
        yield clause("no_worker", type=type_, queue=queue)
    if not task.is_stopping and (other := inquiry.visible_id(find_other_key_holder(inquiry.txn, task))):
        yield clause("shared_key", id=other)


def _check_history_size(txn: ReadTxn, task: Task) -> Clause | None:
    if task.state in FINAL_STATES or step_log.count_records(txn, task) < STEP_RECORDS_WARNING:
        return None
    count = step_log.count_limited_records(txn, task)
    return None if count < STEP_RECORDS_WARNING else clause("long_history", count=count, most=limits.STEP_LOG_ROWS_MAX)


# ---- Tasks that have ended ----


def _check_cleaning_up(inquiry: Inquiry, task: Task) -> _Clauses:
    """Yield how a task in cleanup will finish, and what it is waiting for."""
    txn, progress = inquiry.txn, cleanup.check_cleanup(inquiry, task)
    others = _check_dependencies(inquiry, task) if dependency_edges.unresolved_edges(txn, task) else None
    yield clause("waiting.for_cleanup", state=cleanup_record.read_outcome(txn, task)[0].name.lower(), others=others)
    header = step_log.read_header(txn, task)
    if header.is_undone:
        yield from cleanup.check_started_compensation(inquiry, task, header)
    elif header.undo_ms:
        yield clause("compensation.held", left=inquiry.ms_until(header.undo_ms))
    yield from progress
    yield _find_last_error(inquiry.facts)


def _check_finished(inquiry: Inquiry, task: Task) -> _Clauses:
    """Yield how a finished task ended. A task without a fencing token that has completed or failed is a promise."""
    facts, state = inquiry.facts, task.state
    aftermath = [*cleanup.check_cleanup(inquiry, task), *cleanup.check_compensation(inquiry, task)]
    if state is State.COMPLETED:
        yield clause("completed" if task.fence else "completed.as_promise", worker=task.worker, attempt=task.attempt)
    elif state is State.EXPIRED and not PROMISE_HEADERS.isdisjoint(dict(facts["headers"])):
        yield clause("expired.as_promise")
    elif state is State.SKIPPED:
        yield _check_skipped(inquiry, task)
    elif state is State.CANCELLED and task.reason == Reason.REPLACED:
        yield clause("cancelled.replaced", id=debounce.find_replacement(inquiry.txn, task.id))
    else:
        if state is State.DEAD:
            yield _check_dead(inquiry, task)
        elif state is State.EXPIRED:
            yield clause("expired.before_due" if task.due_ms > task.ended_ms else "expired")
        else:
            yield clause("cancelled", progress=_find_progress(task, facts, history.CANCELLED))
        yield from aftermath
        yield _find_last_error(facts)


def _check_dead(inquiry: Inquiry, task: Task) -> Clause:
    match task.reason:
        case Reason.ATTEMPTS if task.attempt < task.attempts_max:
            return clause("dead.before_next_run", attempt=task.attempt)
        case Reason.ATTEMPTS:
            return clause("dead.exhausted", attempts=task.attempts_max)
        case Reason.PERMANENT if not task.fence:
            return clause("dead.as_promise")
        case Reason.PERMANENT | Reason.FUTILE:
            reason = history.failure_facts(find_last_error(inquiry.txn, task)).no_retry_reason
            is_futile = task.reason == Reason.FUTILE
            return clause("dead.futile" if is_futile else "dead.permanent", attempt=task.attempt, reason=reason)
        case Reason.POISON:
            return clause("dead.poison", crashes=task.crashes)
        case Reason.STRANDED:
            return clause("dead.stranded")
        case Reason.UNMET:
            return clause("dead.unmet")
    return clause("dead.deadline", progress=_find_progress(task, inquiry.facts, history.DEADLINE))


def _find_progress(task: Task, facts: WireFacts, outcome: str) -> Clause:
    """Return how far a task had got when it was cancelled or reached its deadline.

    ``outcome`` is the history outcome of an attempt that this event interrupted.
    """
    for row in facts["history"]:
        if row["outcome"] == outcome and row["ended_ms"] == facts.get("cleanup_started_ms", task.ended_ms):
            attempt = clause("attempt", number=row["attempt"], total=task.attempts_max)
            return clause("while_running", attempt=attempt, worker=row["worker"])
    if any(row["outcome"] == history.FOLLOWED for row in facts["history"][-1:]):
        return clause("while_delegating")
    if task.attempt:
        return clause("after_attempts", number=task.attempt, total=task.attempts_max)
    # A run that ends in a suspension or a snooze does not count as an attempt.
    if task.started_ms and (task.snoozes or task.flags & t.HAS_CHECKPOINT_OR_STEPS):
        return clause("while_suspended")
    return clause("before_due" if outcome == history.DEADLINE and task.due_ms > task.ended_ms else "before_start")


def _check_skipped(inquiry: Inquiry, task: Task) -> Clause:
    txn, facts = inquiry.txn, inquiry.facts
    if (cause := dependency_edges.read_skip_cause(txn, task.id)) is None:
        return clause("skipped")
    parent, condition, state = cause
    if not inquiry.may_see(parent):
        return clause("skipped.by_hidden")
    facts["skipped_by"] = [parent, ON_NAMES[condition], state.name.lower()]
    unmet = clause("unmet", need=_find_need(txn, parent, condition), state=state.name.lower())
    if task.reason == Reason.UNNEEDED:  # The task was meant to handle a failure that did not happen.
        return clause("skipped.unneeded", unmet=unmet)
    is_purged = txn.get(Table.TASKS, parent) is None and group.read(txn, parent) is None
    if is_purged and dependency_edges.read_state(txn, parent)[0] is not State.COMPLETED:
        facts["is_failure_purged"] = True
        return clause("skipped.by_purged", unmet=unmet)
    return clause("skipped.by_failure", unmet=unmet)


def _check_retry_risks(inquiry: Inquiry, task: Task) -> _Clauses:
    """Yield the reasons why the retry of a finished task would be unsafe or rejected."""
    if (holder := find_other_key_holder(inquiry.txn, task)) is not None:
        inquiry.facts["is_key_held"] = True
        yield clause("retry.key_held", task=clause("name.task", id=inquiry.visible_id(holder)))
    if overtaking.is_overtaken(inquiry.txn, task.id):
        inquiry.facts["is_overtaken"] = True
        yield clause("retry.overtaken")
    yield check_retry(inquiry, task)


# ---- Any state ----


def _find_last_error(facts: WireFacts) -> Clause | None:
    errors = (row["error"] for row in reversed(facts["history"]) if row["outcome"] != history.CLEANUP_FAILED)
    error = next(filter(None, errors), None)
    return None if error is None else clause(LAST_ERROR, error=format_error(error))


def _check_replayed_error(inquiry: Inquiry, task: Task) -> Clause | None:
    """Return a clause if the task function has caught a step's error, which every retry then raises again."""
    row, _size = next(history.read_rows_lazily(inquiry.txn, task, is_reversed=True), (None, 0))
    if not history.failure_facts(row).is_replayed:
        return None
    inquiry.facts["is_error_replayed"] = True
    return clause("replayed_error")


def _check_repeats(inquiry: Inquiry, task: Task) -> Clause | None:
    """Return the steps that may have run twice.

    If a replayed step call matches no stored result, an ``@app.durable_task`` pauses, but a plain ``@app.task`` runs
    the step again. The worker lists such steps in a record at the end of the run, so only the last few records are
    searched.
    """
    count = step_log.count_records(inquiry.txn, task)
    for number in reversed(range(max(0, count - REPEAT_RECORDS_CHECKED), count)):
        # With no byte budget, the page has exactly one record.
        [(_time_ms, row)], _cursor, _size = step_log.read_page(inquiry.txn, task.id, keys.U32.pack(number), 0)
        if names := step_record.repeated_steps(row):
            inquiry.facts["repeated_steps"] = names
            return clause("repeated_steps", names=names)
    return None


def _check_hooks(inquiry: Inquiry, task: Task) -> Clause | None:
    """Add the task's hooks to the facts, and return one that has not completed."""
    txn, facts = inquiry.txn, inquiry.facts
    for id in filter(inquiry.may_see, islice(trigger.list_submitted(txn, task), LISTED_MAX)):
        if (hook := t.read_task(txn, id)) is not None:
            facts.setdefault("hooks", []).append([id, queue_and_type(txn, hook)[1], hook.state.name.lower()])
    for id, type_, state in facts.get("hooks", ()):
        if state != "completed":
            return clause("hook", id=id, type=type_, state=state)
    return None
