"""Describes what will prevent an unfinished task from running as intended, whatever it is waiting for now."""

from __future__ import annotations

from tq.auth.permissions import QueueScope
from tq.model.enums import Reason, State
from tq.model.explain_facts import WireFacts
from tq.statemachine.blockers.workers import Workers
from tq.statemachine.limits import overtaking
from tq.statemachine.stored_text import VisibilityCheck
from tq.statemachine.tasks import stopping_holders
from tq.statemachine.tasks.duplicates import find_other_key_holder
from tq.statemachine.tasks.task import Task, read_task
from tq.statemachine.views.retry_effects import find_stopping_predecessor
from tq.store.txn import ReadTxn


def explain_outlook(
    txn: ReadTxn, task: Task, workers: Workers | None, facts: WireFacts, is_visible: VisibilityCheck, scope: QueueScope
) -> str:
    """Return the clauses to append to an unfinished task's explanation, and add their details to ``facts``."""
    clauses = []
    if task.state is State.SCHEDULED and task.ends_before_due:
        facts["ends_before_due"] = True
        option = "expires_in" if 0 < task.expires_ms <= task.due_ms else "deadline"
        clauses.append(f"it will not start, because its `{option}` ends before then")
    queue, type_ = facts["queue"], facts["type"]
    if workers is not None and needs_worker_later(task) and workers.lack_type(queue, type_, scope):
        facts["has_worker"] = False
        clauses.append(f"no connected worker runs type {type_!r} from queue {queue!r}")
    if (other := find_other_key_holder(txn, task)) and (is_visible is None or is_visible(other)):
        clauses.append(f"task {other.hex()} has the same unique key, because a manual retry does not check it")
    return "".join([f"; {clause}" for clause in clauses])


def explain_held_key(txn: ReadTxn, task: Task, facts: WireFacts, is_visible: VisibilityCheck) -> str:
    """Return a clause if retrying a finished task would give its unique key a second holder, or an empty string."""
    holder = None if task.state is State.COMPLETED else find_other_key_holder(txn, task)
    if holder is None:
        return ""
    facts["is_key_held"] = True
    name = f"task {holder.hex()}" if is_visible is None or is_visible(holder) else "another task"
    return f"; {name} now holds its unique key, so a retry would run alongside that task"


def explain_overtaken(txn: ReadTxn, task: Task, facts: WireFacts) -> str:
    """Return a clause if a finished task cannot be retried in the order of its key, or an empty string."""
    if not overtaking.is_overtaken(txn, task.id):
        return ""
    facts["is_overtaken"] = True
    return "; a later task with its order key has overtaken it, so a retry could overwrite newer data"


def explain_successor(txn: ReadTxn, task: Task, now_ms: int, facts: WireFacts, is_visible: VisibilityCheck) -> str:
    """Return a sentence if a scheduled task is waiting only for its predecessor, or an empty string."""
    predecessor = stopping_holders.find_predecessor(txn, task)
    is_due = task.is_awaiting_predecessor or task.due_ms <= now_ms + stopping_holders.POLL_MS
    if predecessor is None or not is_due:
        return ""
    facts["due_in_ms"] = 0
    if predecessor == task.id:
        return "scheduled: waiting for its previous attempt"
    return f"scheduled: {_describe_predecessor(txn, predecessor, facts, is_visible)}; this task starts afterwards"


def explain_cancelled_successor(txn: ReadTxn, id: bytes, facts: WireFacts, is_visible: VisibilityCheck) -> str:
    """Return a clause if a cancelled task or group was to replace a task that is still stopping, or an empty string."""
    predecessor = find_stopping_predecessor(txn, id) if facts["state"] == "cancelled" else None
    return "" if predecessor is None else f"; {_describe_predecessor(txn, predecessor, facts, is_visible)}"


def _describe_predecessor(txn: ReadTxn, id: bytes, facts: WireFacts, is_visible: VisibilityCheck) -> str:
    name = "another task"
    if is_visible is None or is_visible(id):
        facts["predecessor"], name = id, f"task {id.hex()}"
    predecessor = read_task(txn, id)
    if predecessor is not None and predecessor.reason == Reason.CLEANUP:
        return f"{name} had the same unique key, and is still cleaning up"
    if predecessor is not None and predecessor.is_cancelling:
        return f"{name} had the same unique key, and is still stopping after its cancellation"
    return f"{name} had the same unique key or schedule"


def needs_worker_later(task: Task) -> bool:
    """Return whether a task is scheduled or waiting. No worker runs a promise, or a task that is cleaning up."""
    return task.state in (State.SCHEDULED, State.WAITING) and task.reason not in (Reason.UNANSWERED, Reason.CLEANUP)
