"""Builds the view of a task (``TaskView``): the one map that GET, LIST and WAIT all return."""

from __future__ import annotations

from typing import Any, Final

from tq.model import cbor
from tq.model.enums import FINAL_STATES, PART_HISTORY, PART_PAYLOAD, PART_RESULT, SUSPENDED_REASONS, Reason, State
from tq.model.task_options import OPAQUE_OPTIONS
from tq.model.task_spec import ON_NAMES, opaque_options, parse
from tq.model.views import AttemptView, BasicTaskFields, RequestedTaskFields, TaskView
from tq.statemachine.attempts import checkpoint, history
from tq.statemachine.attempts.error_text import unpack_error
from tq.statemachine.queues.interning import find_name
from tq.statemachine.stored_text import VisibilityCheck, hide_all, render_attempt_error
from tq.statemachine.tasks import debounce
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Task
from tq.statemachine.views import last_log_lines
from tq.statemachine.views.awaited_by import add_awaited_by
from tq.statemachine.views.durable_status import add_durable_fields
from tq.statemachine.workflows import edge_rows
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
        "ended_ms": task.ended_ms or None,
        "expires_ms": task.expiry_timer_ms or None,
        "deadline_ms": task.deadline_ms or None,
        "timeout_ms": task.timeout_ms or None,
        "reason": t.REASON_NAMES[task.reason],
        "replaced_by": debounce.find_replacement(txn, task.id) if task.reason == Reason.REPLACED else None,
        "cancelling": task.is_cancelling,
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
        for outcome, fence, attempt, started, ended, worker, _, error, times, *_facts in rows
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
