"""EXPLAIN: why a task is where it is, in one sentence, with the facts behind it.

The sentence is for people: it has their words (``expires_in``, the deadline) and lengths of time as one says them.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from typing import Any, Final

from tq import limits
from tq.errors import NOT_AGAIN
from tq.model.enums import FINAL_STATES, PROMISE_HEADERS, Feature, Reason, State
from tq.model.task_spec import ON_NAMES, parse
from tq.statemachine.attempts import history
from tq.statemachine.attempts.feature_queues import lanes_of, required_features
from tq.statemachine.durable import step_log, suspension_record
from tq.statemachine.duration_format import format_duration
from tq.statemachine.limits import key_limits, queue_limits
from tq.statemachine.queues import queue_settings
from tq.statemachine.tasks import debounce
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.cancel import task_not_found
from tq.statemachine.tasks.task import Task
from tq.statemachine.views import explain_undo
from tq.statemachine.views.group_view import explain_group
from tq.statemachine.views.task_view import PART_HISTORY, queue_and_type, task_view
from tq.statemachine.workflows import dependency_edges, group, inputs
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

AHEAD_MAX: Final = 10_000  # counted; more is said to be more
LISTED_TASKS_MAX: Final = 10
STEP_RECORDS_WARNING: Final = limits.STEP_LOG_ROWS_MAX * 4 // 5
_CONDITION_VERBS: Final = ("succeed", "fail", "finish")
VisibilityCheck = Callable[[bytes], bool] | None
_FEATURE_DESCRIPTIONS: Final = {
    Feature.INPUTS: "receiving results from other tasks",
    Feature.STEPS: "resuming from stored steps",
}
HIDDEN_TASK: Final = "a task that this API key cannot access"


def explain(
    txn: ReadTxn,
    id: bytes,
    now_ms: int,
    workers: Container[tuple[str, ...]] | None,
    is_visible: VisibilityCheck = None,
) -> tuple[str, dict[str, Any]]:
    """``(sentence, facts)``: facts are the task's fields with its history, and what its state adds.

    Args:
        now_ms: log time.
        workers: (queue, type) of all open sessions, and (queue, type, feature), asked only of a pending task; None:
            nothing is said of them.
        is_seen: which other tasks and groups may be named; None: all of them.

    Raises NotFound.
    """
    raw = txn.get(Table.TASKS, id)
    if raw is None:
        found = group.read(txn, id)
        if found is None:
            raise task_not_found(txn, id)
        return explain_group(txn, found, now_ms, is_visible)
    task = t.unpack(id, raw)
    facts = task_view(txn, task, PART_HISTORY, limits.LIST_PAYLOAD_BYTES_MAX)
    state = task.state
    if state is State.WAITING:
        why = _explain_waiting(txn, task, now_ms, facts, is_visible)
    elif state is State.SCHEDULED:
        why = _explain_scheduled(txn, task, now_ms, facts)
    elif state is State.PENDING:
        why = _explain_pending(txn, task, now_ms, workers, facts)
    elif state is State.RUNNING:
        why = _explain_running(task, now_ms)
    else:
        why = _explain_finished(
            txn, task, facts, is_visible, _explain_compensation(txn, task, now_ms, facts, is_visible)
        )
    if state in queue_settings.LENGTH_STATES:
        why = _add_queue_conditions(txn, task, now_ms, why, facts)
    if state not in FINAL_STATES and (rows := step_log.count_records(txn, task)) >= STEP_RECORDS_WARNING:
        why += (
            f"; its step history has {rows:,} records, and the task fails when it exceeds {limits.STEP_LOG_ROWS_MAX:,}, so "
            "continue long loops in a new task"
        )
    return why, facts


def _explain_compensation(
    txn: ReadTxn, task: Task, now_ms: int, facts: dict[str, Any], is_seen: VisibilityCheck
) -> str:
    known = step_log.read_header(txn, task)
    if known.has_successor:
        facts["is_undone"], facts["run_again_by"] = True, known.successor
        return f"; it was run again as task {known.successor.hex()}, which took over its steps"
    if known.is_undone:
        return explain_undo.explain_started(txn, task, known, facts, may_name_queues=is_seen is None)
    if known.undo_ms:
        return (
            f"; its steps will be compensated in {format_duration(max(0, known.undo_ms - now_ms))} unless you retry it"
        )
    return ""


def _explain_waiting(txn: ReadTxn, task: Task, now_ms: int, facts: dict[str, Any], is_seen: VisibilityCheck) -> str:
    if task.reason == Reason.UNANSWERED:
        return f"waiting: this promise was created {format_duration(max(0, now_ms - task.created_ms))} ago and is not completed yet"
    until_ms = suspension_record.wake_time_ms(txn, task)
    if until_ms is None:
        return _explain_dependencies(txn, task, now_ms, facts, is_seen)
    left = format_duration(max(0, until_ms - now_ms))
    if not dependency_edges.unresolved_edges(txn, task):
        return f"waiting: sleeping for another {left}"
    return f"{_explain_dependencies(txn, task, now_ms, facts, is_seen)}; it resumes in {left} at the latest"


def _explain_dependencies(
    txn: ReadTxn, task: Task, now_ms: int, facts: dict[str, Any], is_seen: VisibilityCheck
) -> str:
    undecided = dependency_edges.unresolved_edges(txn, task)
    states = [(parent, on, dependency_edges.read_state(txn, parent)[0]) for parent, on in undecided]
    live = [(parent, on, state) for parent, on, state in states if state is not None and state not in FINAL_STATES]
    if is_seen is not None and live and not (live := [edge for edge in live if is_seen(edge[0])]):
        return f"waiting for {HIDDEN_TASK}"
    facts["waits_for"] = [[parent, ON_NAMES[on], state.name.lower()] for parent, on, state in live[:LISTED_TASKS_MAX]]
    if not live:
        ahead = facts["ahead"] = dependency_edges.count_edges_ahead(txn, task, AHEAD_MAX)
        return f"waiting: its dependencies have finished, and the broker is updating their dependents ({ahead or 0} ahead of it)"
    parent, on, state = live[0]
    others = f", and for {len(live) - 1} more" if len(live) > 1 else ""
    asked = txn.get(Table.TASKS, parent)
    if asked is not None and t.reason_of(asked) == Reason.UNANSWERED:
        promise = t.unpack(parent, asked)
        queue, type_ = queue_and_type(txn, promise)
        since = format_duration(max(0, now_ms - promise.created_ms))
        facts["question"] = parent
        return f"waiting for promise {parent.hex()} ({type_!r} in queue {queue!r}, created {since} ago){others}"
    return f"waiting for {_describe_item(txn, parent)} to {_CONDITION_VERBS[on]} (it is {state.name.lower()}){others}"


def _describe_item(txn: ReadTxn, id: bytes) -> str:
    return f"{'task' if group.read(txn, id) is None else 'group'} {id.hex()}"


def _explain_skipped(txn: ReadTxn, task: Task, facts: dict[str, Any], is_seen: VisibilityCheck) -> str:
    cause = dependency_edges.read_skip_cause(txn, task.id)
    if cause is None:
        return "skipped"
    parent, on, state = cause
    if is_seen is not None and not is_seen(parent):
        return f"skipped: it depends on {HIDDEN_TASK}"
    facts["skipped_by"] = [parent, ON_NAMES[on], state.name.lower()]
    needs = f"it needed {_describe_item(txn, parent)} to {_CONDITION_VERBS[on]}, but that dependency is {state.name.lower()}"
    if task.reason == Reason.UNNEEDED:
        return f"skipped as unnecessary: {needs}"
    return f"skipped: {needs}; retrying the dependency also restores this task"


def _explain_scheduled(txn: ReadTxn, task: Task, now_ms: int, facts: dict[str, Any]) -> str:
    facts["due_in_ms"] = max(0, task.due_ms - now_ms)
    rows = [row for row in history.read_rows(txn, task) if row[0] != history.STALE]
    because = {
        history.FAILED: f"attempt {task.attempt} of {task.attempts_max} failed and will be retried",
        history.TIMED_OUT: f"attempt {task.attempt} of {task.attempts_max} timed out and will be retried",
        history.SNOOZED: "snoozed by its handler, or postponed for a worker with a different version of the code",
    }
    what = because.get(rows[-1][0]) if rows else None
    due = f"due in {format_duration(facts['due_in_ms'])}" if facts["due_in_ms"] else "due now"
    return f"scheduled: {what or 'its start was delayed on request'}; {due}"


def _explain_pending(
    txn: ReadTxn, task: Task, now_ms: int, workers: Container[tuple[str, ...]] | None, facts: dict[str, Any]
) -> str:
    pair = queue_and_type(txn, task)
    if workers is not None:
        needed = required_features(inputs.queue_and_lane(txn, task)[1])
        is_served = pair in workers
        has_worker = facts["has_worker"] = (*pair, *needed) in workers if needed else is_served
        if not has_worker and is_served:
            what = " and ".join([_FEATURE_DESCRIPTIONS[feature] for feature in needed])
            return f"pending: no connected worker for type {pair[1]!r} supports {what}; upgrade tq on a worker"
        if not has_worker:
            return f"pending: no connected worker runs type {pair[1]!r} from queue {pair[0]!r}"
    if task.flags & t.LIMITED and task.state_value != key_limits.READY:
        return f"pending: {_explain_key_limit(txn, task, now_ms, facts)}"
    place = keys.READY_POSITION.pack(255 - task.priority, task.ready_index, task.ready_ordinal)
    lines = [keys.READY_PAIR.pack(task.queue, number) for number in lanes_of(task.type)]
    ahead = sum([len(txn.scan(Table.READY, line, line + place, AHEAD_MAX + 1)) for line in lines])
    facts["ahead"] = min(ahead, AHEAD_MAX)
    facts["ahead_is_more"] = ahead > AHEAD_MAX
    if not ahead:
        return f"pending: the next task of type {pair[1]!r} in queue {pair[0]!r}"
    many = f"more than {AHEAD_MAX}" if ahead > AHEAD_MAX else str(ahead)
    return f"pending: queued behind {many} {'task' if ahead == 1 else 'tasks'} of type {pair[1]!r} in queue {pair[0]!r}"


def _add_queue_conditions(txn: ReadTxn, task: Task, now_ms: int, why: str, facts: dict[str, Any]) -> str:
    """What was decided for the task's queue, as far as it is felt."""
    settings = queue_settings.read(txn, task.queue)
    queue = facts["queue"]
    pause = settings.pause
    if pause is not None:
        facts["paused"] = settings.to_view()["paused"]
        since = format_duration(max(0, now_ms - pause.since_ms))
        paused = f"queue {queue!r} was paused by {pause.by} {since} ago" + (f": {pause.reason}" if pause.reason else "")
        why = f"pending: {paused}" if task.state is State.PENDING else f"{why}; {paused}"
    elif task.state is State.PENDING and (held_up := _explain_queue_limit(txn, task, settings, now_ms, facts)):
        why = f"pending: {held_up}"
    if settings.max_length is not None:
        length = sum(keys.unpack_u64(txn.get(Table.COUNTS, key)) for key in queue_settings.length_keys(task.queue))
        facts["queue_length"], facts["queue_max_length"] = length, settings.max_length
        if length >= settings.max_length:
            why += f"; queue {queue!r} is full ({length} of {settings.max_length} tasks) and rejects new submissions"
    return why


def _explain_key_limit(txn: ReadTxn, task: Task, now_ms: int, facts: dict[str, Any]) -> str:
    """Which limit of its own holds it up, who has it, and when it opens."""
    own, spec = task.limits, parse(txn.get(Table.SPECS, task.id) or b"")
    assert own is not None, f"task {task.id.hex()} has no key limits in its header"
    if task.state_value == key_limits.ORDER_BLOCKED:
        holder = key_limits.find_order_holder(txn, own.order)
        assert holder is not None, f"task {task.id.hex()} is blocked by an order key that no task holds"
        state = t.state_of(txn.get(Table.TASKS, holder) or b"").name.lower()
        facts["limit"] = {"name": "order_key", "value": spec.order_key, "held_by": [holder]}
        return f"blocked by order key {spec.order_key!r} until task {holder.hex()} finishes (it is {state})"
    settings = queue_settings.read(txn, task.queue)
    for id in own.counted_ids:
        limit = key_limits.read_limit(txn, id, settings)
        if limit.is_open(now_ms):
            continue
        if id == own.slots:
            most = limit.effective_concurrency
            held_by = key_limits.list_slot_holders(txn, id, LISTED_TASKS_MAX)
            key, _ = spec.concurrency_key or ("", 0)
            facts["limit"] = {
                "name": "concurrency_key",
                "value": key,
                "most": most,
                "running": limit.running,
                "held_by": held_by,
            }
            which = f" (for example by task {held_by[0].hex()})" if held_by else ""
            return f"concurrency limit reached for key {key!r}: {limit.running} of {most} slots in use{which}"
        rate = limit.effective_rate
        assert rate is not None, "a rate key blocks tasks but has no rate"
        opens_in_ms = max(0, rate.next_start_ms(limit.moment_ns) - now_ms)
        key, _ = spec.rate_key or ("", "")
        facts["limit"] = {"name": "rate_key", "value": key, "rate": str(rate), "opens_in_ms": opens_in_ms}
        return (
            f"rate limit of {rate} reached for key {key!r}; the next task can start in {format_duration(opens_in_ms)}"
        )
    return "queued behind other tasks with the same concurrency key or rate key"


def _explain_queue_limit(
    txn: ReadTxn, task: Task, settings: queue_settings.QueueSettings, now_ms: int, facts: dict[str, Any]
) -> str | None:
    """By the limits of its queue."""
    queue = facts["queue"]
    if settings.concurrency is not None:
        running = sum(keys.unpack_u64(txn.get(Table.COUNTS, key)) for key in queue_limits.running_keys(task.queue))
        if running >= settings.concurrency:
            facts["limit"] = {"name": "concurrency", "value": settings.concurrency, "running": running}
            return f"concurrency limit reached for queue {queue!r}: {running} of {settings.concurrency} slots in use"
    if settings.rate is not None:
        moment_ns = queue_limits.read_moment_ns(txn, task.queue)
        if not settings.rate.available(moment_ns, now_ms):
            opens_in_ms = max(0, settings.rate.next_start_ms(moment_ns) - now_ms)
            facts["limit"] = {"name": "rate", "value": str(settings.rate), "opens_in_ms": opens_in_ms}
            return f"rate limit of {settings.rate} reached for queue {queue!r}; the next task can start in {format_duration(opens_in_ms)}"
    return None


def _explain_running(task: Task, now_ms: int) -> str:
    since = format_duration(max(0, now_ms - task.started_ms))
    where = f"running on {task.worker} for {since} (attempt {task.attempt} of {task.attempts_max})"
    if task.is_cancelling:
        return f"{where}; cancellation was requested, and the grace period ends in {format_duration(max(0, task.state_value - now_ms))}"
    return where


def _no_retry_reason(error: list[str] | None) -> str:
    """As its worker knew it."""
    last = error[2].rstrip().rpartition("\n")[2] if error else ""
    return f": {last.removeprefix(NOT_AGAIN)}" if last.startswith(NOT_AGAIN) else ""


def _explain_finished(txn: ReadTxn, task: Task, facts: dict[str, Any], is_seen: VisibilityCheck, undone: str) -> str:
    error = next((row["error"] for row in reversed(facts["history"]) if row["error"]), None)
    last = undone + (f"; last error: {': '.join(part for part in (error[0], error[1][:200]) if part)}" if error else "")
    if task.state is State.COMPLETED and not task.fence:
        return f"completed: {task.worker} completed this promise"
    if task.state is State.COMPLETED:
        return f"completed by {task.worker} in attempt {task.attempt}"
    if task.state is State.DEAD:
        because = {
            Reason.ATTEMPTS: "its only attempt failed"
            if task.attempts_max == 1
            else f"all {task.attempts_max} attempts failed",
            Reason.PERMANENT: f"attempt {task.attempt} failed and will not be retried{_no_retry_reason(error)}"
            if task.fence
            else "this promise was completed with an error",
            Reason.FUTILE: f"attempt {task.attempt} failed, and another attempt would fail in the same way",
            Reason.POISON: f"the worker running it crashed or lost its lease {'once' if task.crashes == 1 else f'{task.crashes} times'}",
            Reason.UNMET: "it was waiting for a task that did not complete",
            Reason.DEADLINE: f"its deadline passed {_describe_progress(task, facts, history.DEADLINE)}",
        }
        return f"dead: {because[Reason(task.reason)]}{last}"
    if task.state is State.EXPIRED and not PROMISE_HEADERS.isdisjoint(dict(facts["headers"])):
        return "expired: this promise was not completed within its `expires_in` time"
    if task.state is State.EXPIRED:
        return f"expired: no worker started it within its `expires_in` time{last}"
    if task.state is State.SKIPPED:
        return _explain_skipped(txn, task, facts, is_seen)
    if task.reason == Reason.REPLACED:
        return f"cancelled: replaced by task {debounce.find_replacement(txn, task.id).hex()}, which has the same debounce key"
    if task.state is State.CANCELLED:
        return f"cancelled {_describe_progress(task, facts, history.CANCELLED)}{last}"
    return f"{task.state.name.lower()}{last}"


def _describe_progress(task: Task, facts: dict[str, Any], outcome: str) -> str:
    """Of an end that can come at any time. outcome: of the attempt that ran then, if one did."""
    for row in facts["history"]:
        if row["outcome"] == outcome and row["ended_ms"] == task.ended_ms:
            return f"while attempt {row['attempt']} of {task.attempts_max} was running on {row['worker']}"
    if task.attempt:
        return f"after {task.attempt} of {task.attempts_max} attempts"
    return "before it started"
