"""A task as users see it: one map, equal in GET, LIST and WAIT.

Times are log time in ms, durations in ms; null: not (yet) so. ``state`` is the lower-case name.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from tq.model import cbor
from tq.model.enums import FINAL_STATES, Reason, State
from tq.model.task_options import OPAQUE_OPTIONS
from tq.model.task_spec import ON_NAMES, opaque_options, parse
from tq.statemachine import stored_text
from tq.statemachine.attempts import checkpoint, history
from tq.statemachine.attempts.error_text import unpack_error
from tq.statemachine.queues.interning import find_name
from tq.statemachine.tasks import debounce
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Task
from tq.statemachine.views import last_log_lines
from tq.statemachine.workflows import dependency_edges
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

PART_PAYLOAD: Final = 1
PART_RESULT: Final = 2
PART_HISTORY: Final = 4

EDGE_WEIGHT_BYTES: Final = 512
"""A dependency is short, but checking that the caller may see it takes about as long as sending this many bytes."""

TASK_FIELDS: Final = (
    "id",
    "type",
    "queue",
    "priority",
    "state",
    "attempt",  # counted attempts, the running one included
    "attempts_max",
    "crashes",
    "snoozes",
    "stale",  # outcomes that were refused
    "fence",  # of the last grant; 0: none yet
    "created_ms",
    "due_ms",  # while scheduled: when it becomes pending; asleep: until when
    "started_ms",  # the last attempt's
    "ended_ms",
    "expires_ms",  # must have started by then
    "deadline_ms",
    "timeout_ms",  # of one attempt; a duration
    "reason",  # of a dead task: attempts, permanent, futile, unmet, poison, deadline; of a skipped one: unmet, unneeded; of a waiting one: asleep, unanswered
    "replaced_by",  # id of the task that took its place
    "cancelling",
    "worker",  # name, while it runs and if it completed
    "checkpoint_bytes",  # of what its attempts have kept for the next one
    "depends_on",  # [id, on] each; on: success, failure, done
    "group",  # id of the one that it is in
    *[option.name.lower() for option in OPAQUE_OPTIONS],
    "payload",  # with PART_PAYLOAD
    "result",  # with PART_RESULT; null: no result, or its time to live is over
    "result_content_type",
    "error",  # with PART_HISTORY or PART_RESULT: [type, message, traceback], see error_of
    "history",  # with PART_HISTORY: past attempts, oldest first, each a map of HISTORY_FIELDS
    "history_dropped",  # how many older ones are not kept
)

HISTORY_FIELDS: Final = ("outcome", "fence", "attempt", "started_ms", "ended_ms", "worker", "error", "times")
"""``outcome``: completed, failed, timed_out, released, followed, snoozed, crashed, cancelled, deadline, or stale (a
refused one)."""


def task_view(txn: ReadTxn, task: Task, parts: int, payload_bytes: int = 0) -> dict[str, Any]:
    """TASK_FIELDS, those of the parts asked for. payload_bytes: so many of the payload are in ``payload_start``."""
    raw = txn.get(Table.SPECS, task.id)
    assert raw is not None, f"task {task.id.hex()} has no spec"
    spec = parse(raw)
    kept = checkpoint.load(txn, task)
    shown: dict[str, Any] = {
        "id": task.id,
        "type": spec.type,
        "queue": spec.queue,
        "priority": task.priority,
        "state": task.state.name.lower(),
        "attempt": task.attempt,
        "attempts_max": task.attempts_max,
        "crashes": task.crashes,
        "snoozes": task.snoozes,
        "stale": task.stale_count,
        "fence": task.fence,
        "created_ms": task.created_ms,
        "due_ms": task.due_ms or None if task.state is State.SCHEDULED or task.reason == Reason.ASLEEP else None,
        "started_ms": task.started_ms or None,
        "ended_ms": task.ended_ms or None,
        "expires_ms": task.expires_ms or None,
        "deadline_ms": task.deadline_ms or None,
        "timeout_ms": task.timeout_ms or None,
        "reason": t.REASON_NAMES[task.reason],
        "replaced_by": debounce.find_replacement(txn, task.id) if task.reason == Reason.REPLACED else None,
        "cancelling": task.is_cancelling,
        "worker": task.worker or None,
        "checkpoint_bytes": None if kept is None else len(kept),
        "depends_on": [[parent, ON_NAMES[on]] for parent, on in dependency_edges.read_edges(txn, task.id)]
        if task.flags & t.HAS_PARENTS
        else [],
        "group": None if task.member is None else task.member.group,
        **opaque_options(spec),
    }
    if payload_bytes:
        shown["payload_start"] = spec.payload[:payload_bytes]
    if parts & PART_PAYLOAD:
        shown["payload"] = spec.payload
    if parts & PART_RESULT:
        result = txn.get(Table.RESULTS, task.id)
        shown["result_content_type"], shown["result"] = (None, None) if result is None else cbor.loads(result)
    if parts & (PART_RESULT | PART_HISTORY):
        shown["error"] = last_log_lines.add_to_error(txn, task, task_error(txn, task))
    if parts & PART_HISTORY:
        shown["history"] = _history_view(task, history.read_rows(txn, task))
        last_log_lines.add_to_history(txn, task.id, shown["history"])
        shown["history_dropped"] = history.count_dropped(task)
    return shown


def view_bytes(shown: Mapping[str, Any]) -> int:
    """Return the weight of a shown task's variable parts, in bytes. Pages and replies are limited by this weight."""
    errors = [shown.get("error"), *[attempt["error"] for attempt in shown.get("history", ())]]
    return (
        len(shown.get("payload") or b"")
        + len(shown.get("result") or b"")
        + sum([len(text.encode()) for error in errors if error for text in error])
        + EDGE_WEIGHT_BYTES * len(shown.get("depends_on", ()))
    )


def task_error(txn: ReadTxn, task: Task) -> list[str] | None:
    """That of the last attempt that failed; of a task that ended without one, why it did not complete."""
    last = next(
        (_display_error(task, row[7]) for row, _size in history.read_rows_reversed(txn, task) if row[7] is not None),
        None,
    )
    if last is not None or task.state not in FINAL_STATES or task.state is State.COMPLETED:
        return last
    return t.final_state_error(task)


def _history_view(task: Task, rows: list[list[Any]]) -> list[dict[str, Any]]:
    """HISTORY_FIELDS of each row, and of the attempt that completed, in the order of their ends."""
    found = [
        {
            "outcome": what,
            "fence": fence,
            "attempt": attempt,
            "started_ms": started or None,
            "ended_ms": ended,
            "worker": worker or None,
            "error": error and _display_error(task, error),
            "times": times,
        }
        for what, fence, attempt, started, ended, worker, _, error, times in rows
    ]
    if task.state is State.COMPLETED:
        found.append(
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
        found.sort(key=lambda row: row["ended_ms"])  # stable: outcomes refused after the end stay behind it
    return found


def _display_error(task: Task, stored_error: list[str]) -> list[str]:
    return stored_text.reword_error(unpack_error(stored_error), task.timeout_ms)


def queue_and_type(txn: ReadTxn, task: Task) -> tuple[str, str]:
    """Queue and type."""
    return find_name(txn, keys.KIND_QUEUE, task.queue), find_name(txn, keys.KIND_TYPE, task.type)
