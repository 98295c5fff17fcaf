"""Builds the view of a task (``TaskView``): the one map that GET, LIST and WAIT all return."""

from typing import Any, Final

from tq.model import cbor
from tq.model.enums import (
    FINAL_STATES,
    PART_HISTORY,
    PART_PAYLOAD,
    PART_RESULT,
    SUSPENDED_REASONS,
    DurableStatus,
    Reason,
    State,
)
from tq.model.task_options import OPAQUE_OPTIONS
from tq.model.task_spec import ON_NAMES, opaque_options, parse
from tq.model.views import AttemptView, BasicTaskFields, RequestedTaskFields, TaskView
from tq.statemachine.attempts import checkpoint, history
from tq.statemachine.attempts.history import unpack_error
from tq.statemachine.durable import pause_record, step_log, suspension_record
from tq.statemachine.queues.interning import find_name
from tq.statemachine.stored_text import VisibilityCheck, hide_all, render_attempt_error
from tq.statemachine.tasks import debounce
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Task
from tq.statemachine.views import last_log_lines
from tq.statemachine.workflows import edge_rows, group
from tq.statemachine.workflows.group_record import Group
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

EDGE_WEIGHT_BYTES: Final = 512
"""A dependency is short, but checking that the caller may see it takes about as long as sending this many bytes."""

TASK_FIELDS: Final = (
    *BasicTaskFields.__annotations__,
    *[option.name.lower() for option in OPAQUE_OPTIONS],
    *RequestedTaskFields.__annotations__,
)
"""The fields that the view of any task has if all parts are requested."""
_AWAITED_CHECKED_MAX: Final = 20  # How many of the awaited tasks are checked for an open promise.
AWAITERS_LISTED_MAX: Final = 20
AWAITERS_SCANNED_MAX: Final = 200
"""The rows examined for an item and for each group around it. An item's ordinary dependents have such rows too."""


def task_view(
    txn: ReadTxn, task: Task, parts: int, payload_bytes: int = 0, is_visible: VisibilityCheck = hide_all
) -> TaskView:
    """Return the description (view) of a task that clients receive.

    ``parts`` is a bit mask that selects the optional data: the payload, the result and the attempt history. If
    ``payload_bytes`` is not 0, that many bytes of the payload are included as ``payload_start``. An error
    names another task only if ``is_visible`` allows it.
    """
    raw = txn.get(Table.SPECS, task.id)
    if raw is None:
        raise AssertionError(f"task {task.id.hex()} has no spec")
    spec = parse(raw)
    saved_checkpoint = checkpoint.load(txn, task)
    has_due_time = task.state is State.SCHEDULED or task.reason in SUSPENDED_REASONS
    view: TaskView = {
        "id": task.id,
        "type": spec.type,
        "queue": spec.queue,
        "priority": task.priority,
        "state": task.state.name.lower(),
        "attempt": task.attempt,
        "attempts_max": task.attempts_max,
        "crashes": task.crashes,
        "snoozes": task.snoozes,
        # The number of outcomes that were rejected because their attempt had lost its lease.
        "stale": task.stale_count,
        "fence": task.fence,
        "created_ms": task.created_ms,
        "due_ms": (task.due_ms or None) if has_due_time else None,
        "started_ms": task.started_ms or None,
        "ended_ms": None if task.is_unwinding else task.ended_ms or None,
        "expires_ms": task.expiry_timer_ms or None,
        "deadline_ms": task.deadline_ms or None,
        "timeout_ms": task.timeout_ms or None,
        "reason": t.REASON_NAMES[task.reason or (Reason.CLEANUP if task.is_unwinding else Reason.NONE)],
        "replaced_by": debounce.find_replacement(txn, task.id) if task.reason == Reason.REPLACED else None,
        "cancelling": task.is_cancelling or task.is_unwinding,
        "worker": task.worker or None,
        "checkpoint_bytes": None if saved_checkpoint is None else len(saved_checkpoint),
        "depends_on": [[parent, ON_NAMES[condition]] for parent, condition in edge_rows.read_edges(txn, task.id)]
        if task.flags & t.HAS_PARENTS
        else [],
        "group": None if task.member is None else task.member.group,
    }
    view.update(opaque_options(spec))  # type: ignore[typeddict-item]  # The names come from OPAQUE_OPTIONS.
    if task.flags & t.HAS_CHECKPOINT_OR_STEPS:
        add_durable_fields(txn, task, view)
    if payload_bytes:
        view["payload_start"] = spec.payload[:payload_bytes]
    if parts & PART_PAYLOAD:
        view["payload"] = spec.payload
    if parts & PART_RESULT:
        result = txn.get(Table.RESULTS, task.id)
        view["result_content_type"], view["result"] = (None, None) if result is None else cbor.loads(result)
    if parts & (PART_RESULT | PART_HISTORY):
        # The error includes the last lines that its attempt logged.
        view["error"] = last_log_lines.add_to_error(txn, task, task_error(txn, task, is_visible))
    if parts & PART_HISTORY:
        view["history"] = _history_view(task, history.read_rows(txn, task), is_visible)
        last_log_lines.add_to_history(txn, task.id, view["history"])
        view["history_dropped"] = history.count_dropped(task)
        add_awaited_by(txn, task, view, is_visible)
    return view


def view_bytes(view: TaskView) -> int:
    """Estimate the size of a task view's payload, result, errors and dependencies, to limit the size of responses."""
    errors = [view.get("error"), *[attempt["error"] for attempt in view.get("history", ())]]
    return (
        len(view.get("payload") or b"")
        + len(view.get("result") or b"")
        + sum([len(text.encode()) for error in errors if error for text in error])
        # Each dependency counts as a fixed size, which stands for the cost of checking access to it.
        + EDGE_WEIGHT_BYTES * len(view.get("depends_on", ()))
    )


def task_error(txn: ReadTxn, task: Task, is_visible: VisibilityCheck = hide_all) -> list[str] | None:
    """Return the task's most recent error as ``[type, message, traceback]``, or None if it has none.

    A task can end unsuccessfully although no attempt failed, for example because it expired. The result then describes
    why it ended.
    """
    last = next(
        (
            _display_error(task, row[history.ROW_ERROR], is_visible)
            for row, _size in history.read_rows_lazily(txn, task, is_reversed=True)
            if row[history.ROW_ERROR] is not None
        ),
        None,
    )
    if last is not None or task.state not in FINAL_STATES or task.state is State.COMPLETED:
        return last
    return t.final_state_error(task)


def _history_view(task: Task, rows: list[list[Any]], is_visible: VisibilityCheck) -> list[AttemptView]:
    """Return the view of each attempt, including the one that completed, ordered by end time."""
    errors = map(history.read_any_error, rows)
    attempts: list[AttemptView] = [
        {
            "outcome": outcome,
            "fence": fence,
            "attempt": attempt,
            "started_ms": started or None,
            "ended_ms": ended,
            "worker": worker or None,
            "error": error and _display_error(task, error, is_visible),
            # This exceeds 1 only if a worker repeated a report that was rejected as too late.
            "times": times,
        }
        for (outcome, fence, attempt, started, ended, worker, _, _, times, *_), error in zip(rows, errors, strict=True)
    ]
    if task.state is State.COMPLETED:
        attempts.append(
            {
                "outcome": history.COMPLETED,
                "fence": task.fence,
                "attempt": task.attempt,
                "started_ms": task.started_ms,
                "ended_ms": task.ended_ms,
                "worker": task.worker,
                "error": None,
                "times": 1,
            }
        )
        # Stale reports can arrive after the completion, so it is not necessarily the last row.
        attempts.sort(key=lambda row: row["ended_ms"])
    return attempts


def _display_error(task: Task, stored_error: list[Any], is_visible: VisibilityCheck) -> list[str]:
    return render_attempt_error(unpack_error(stored_error), task.timeout_ms, is_visible)


def queue_and_type(txn: ReadTxn, task: Task) -> tuple[str, str]:
    """Return the names of the task's queue and type."""
    return find_name(txn, keys.KIND_QUEUE, task.queue), find_name(txn, keys.KIND_TYPE, task.type)


# ---- What a durable task is doing, and why it is paused ----


def durable_status(txn: ReadTxn, task: t.Task) -> DurableStatus | None:
    """Return what an unfinished durable task is doing, or None if the task has finished or has no step history.

    A suspended task is classified by what will wake it: APPROVAL for a promise that has no value yet (``UNANSWERED``),
    WAITING for other tasks or signals, and SLEEPING for only a timer.
    """
    if task.state in FINAL_STATES or not step_log.count_records(txn, task):
        return None
    if pause_record.read(txn, task.id) is not None:
        return DurableStatus.PAUSED
    if task.state is State.RUNNING:
        return DurableStatus.RUNNING
    if task.state is not State.WAITING:
        return DurableStatus.QUEUED
    suspension = suspension_record.read(txn, task.id) if suspension_record.is_suspended(task) else None
    if suspension is None:
        # The task is cleaning up, or is waiting to take over the result of a task that its function has returned.
        return DurableStatus.WAITING
    headers = txn.get_many(Table.TASKS, suspension.ids[:_AWAITED_CHECKED_MAX])
    if any(t.reason_of(raw) == Reason.UNANSWERED for raw in headers.values()):
        return DurableStatus.APPROVAL
    return DurableStatus.WAITING if suspension.ids or suspension.signals else DurableStatus.SLEEPING


def add_durable_fields(txn: ReadTxn, task: t.Task, view: TaskView) -> None:
    """Add the ``durable_status`` and ``divergence`` fields to a task's view, omitting those that do not apply.

    A task is paused if its code stops matching its step history. ``divergence`` then describes the mismatch.
    ``recorded`` is the step that the history expected, ``held`` lists the calls that the code made instead, and
    ``may_repeat`` lists those of them that could repeat finished work. ``tries`` counts the automatic tries since the
    pause.
    """
    status = durable_status(txn, task)
    if status is None:
        return
    view["durable_status"] = status.value
    pause = pause_record.read(txn, task.id) if status is DurableStatus.PAUSED else None
    if pause is None:
        return
    divergence = pause.divergence
    view["divergence"] = {
        "position": divergence.position,
        "recorded": divergence.recorded,
        "held": divergence.held,
        "cause": divergence.cause,
        "unmatched": divergence.unmatched,
        "detail": divergence.detail,
        "may_repeat": divergence.may_repeat,
        "message": divergence.describe(),
        "tries": pause.tries,
        "since_ms": pause.since_ms,
    }


# ---- The durable tasks that submitted or awaited an item ----


def add_awaited_by(txn: ReadTxn, item: t.Task | Group, view: TaskView, is_visible: VisibilityCheck) -> int:
    """Add ``awaited_by`` to an item's view, unless it would be empty, and return the number of rows examined.

    The item's own tasks precede its groups'.
    """
    if isinstance(item, t.Task) and not item.flags & (t.HAS_CHILDREN | t.IN_GROUP):
        return 0
    row_count = 0
    found: dict[bytes, None] = {}
    current: t.Task | Group | None = item
    while current is not None:
        prefix = keys.dependent(current.id)
        for key, mark in txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), AWAITERS_SCANNED_MAX):
            row_count += 1
            id = key[keys.DEPENDENT_ID]
            # An empty row is an ordinary dependency, or a wait for an item that no step record refers to.
            if len(found) == AWAITERS_LISTED_MAX or not (mark or _is_waiting_for(txn, id, current.id)):
                continue
            # The rows of a purged task are deleted some time after the task.
            if txn.get(Table.TASKS, id) is not None and (is_visible is None or is_visible(id)):
                found[id] = None
        current = None if current.member is None else group.read(txn, current.member.group)
    if found:
        view["awaited_by"] = list(found)
    return row_count


def _is_waiting_for(txn: ReadTxn, task_id: bytes, id: bytes) -> bool:
    suspension = suspension_record.read(txn, task_id)
    return suspension is not None and id in suspension.ids
