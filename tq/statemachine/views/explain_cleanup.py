"""Explain how far the cleanup of an unsuccessful task has got, and which of its children are still unfinished.

The status covers the compensations of the task and of its unsuccessful descendants, with or without
``wait_for_cleanup``. It is derived on each request, because an operator can retry a failed compensation at any time.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from tq.model.enums import FINAL_STATES, Reason, State
from tq.model.explain_facts import CleanupStatus, WireFacts
from tq.model.task_spec import parse
from tq.statemachine.blockers import kinds
from tq.statemachine.blockers.find import find_blockers
from tq.statemachine.blockers.workers import Workers
from tq.statemachine.durable import cleanup_record, references, step_log
from tq.statemachine.stored_text import VisibilityCheck
from tq.statemachine.table_scan import scan
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Task
from tq.statemachine.views.task_view import queue_and_type
from tq.statemachine.workflows import dependency_edges, group
from tq.statemachine.workflows.edge_rows import read_edges
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

VISITS_MAX: Final = 5_000
"""How many descendants and compensations one explanation reads."""
LINKS_MAX: Final = 10
CHILDREN_SHOWN: Final = 10
_VERBS: Final[dict[CleanupStatus, str]] = {
    "stuck": "is stuck",
    "running": "is running",
    "scheduled": "is scheduled",
    "failed": "has failed",
    "complete": "is complete",
}
"""The wording of each status, in order of precedence."""


class _Finding(NamedTuple):
    status: CleanupStatus
    id: bytes | None = None  # The task that accounts for the status.
    detail: str = ""


def explain_cleanup(
    txn: ReadTxn, task: Task, now_ms: int, workers: Workers | None, facts: WireFacts, is_visible: VisibilityCheck
) -> str:
    """Return the clauses about a task's cleanup and its unfinished children, if any, and add them to ``facts``."""
    if not task.flags & t.HAS_CHECKPOINT_OR_STEPS or not _has_failed(task):
        return ""
    search, clauses = _Search(txn, now_ms, workers, is_visible), ""
    descendants = search.list_descendants(task)
    findings = [found for item in (task, *descendants) if _has_failed(item) for found in search.inspect(item)]
    if (cleanup := cleanup_record.read(txn, task.id)) is not None:
        facts["cleanup_started_ms"] = cleanup.started_ms
        findings.append(_Finding("complete"))
    if findings:
        status, id, detail = min(findings, key=lambda finding: list(_VERBS).index(finding.status))
        facts["cleanup"], clauses = status, f"; its cleanup {_VERBS[status]}"
        if id is not None and id != task.id and search.may_see(id):
            facts["cleanup_task"] = id
            clauses += f" (task {id.hex()} {detail})" if detail else ""
    if task.state in FINAL_STATES:
        clauses += _explain_unfinished(txn, descendants, facts)
    if search.is_partial:
        clauses += f"; only {VISITS_MAX:,} of its children and compensations were checked"
    return clauses


def is_cleanup_complete(txn: ReadTxn, task: Task) -> bool:
    """Return whether all compensations of a finished task and of its unsuccessful descendants have completed."""
    search = _Search(txn, task.ended_ms, None, None)
    tasks = filter(_has_failed, (task, *search.list_descendants(task)))
    return all(found.status == "complete" for item in tasks for found in search.inspect(item)) and not search.is_partial


def explain_unsupported(txn: ReadTxn, task: Task) -> str:
    """Return a clause for a task that finished before the cluster supported its ``wait_for_cleanup``."""
    if task.state is State.COMPLETED or not cleanup_record.is_requested(txn, task):
        return ""
    if task.state in FINAL_STATES and cleanup_record.read(txn, task.id) is None:
        return "; `wait_for_cleanup` had no effect, because the cluster's upgrade was not complete"
    return ""


def _has_failed(task: Task) -> bool:
    return task.reason == Reason.CLEANUP or (task.state in FINAL_STATES and task.state is not State.COMPLETED)


def _explain_unfinished(txn: ReadTxn, descendants: list[Task], facts: WireFacts) -> str:
    children = [task for task in descendants if task.state not in FINAL_STATES and task.reason != Reason.UNANSWERED]
    if not children:
        return ""
    facts["unfinished_children"] = [
        [child.id, queue_and_type(txn, child)[1], child.state.name.lower()] for child in children[:CHILDREN_SHOWN]
    ]
    id, type_, state = facts["unfinished_children"][0]
    others = f", and {len(children) - 1:,} more" if children[1:] else ""
    return f"; it has a child that is still {state}, {type_!r} (task {id.hex()}){others}"


class _Search:
    """Reads the tasks below one task, except those that the caller may not see."""

    def __init__(self, txn: ReadTxn, now_ms: int, workers: Workers | None, is_visible: VisibilityCheck) -> None:
        self._txn, self._now_ms, self._workers = txn, now_ms, workers
        self.may_see = is_visible or (lambda _id: True)
        self.is_partial = False

    def list_descendants(self, root: Task) -> list[Task]:
        """Return the children that have not completed, and the same below each child that has failed."""
        found, seen, cost = [], {root.id}, 0
        ids = list(islice(self._iter_parts(root.id, root), VISITS_MAX + 1))
        for id in ids:  # The list grows while it is traversed.
            cost += 1
            if cost > VISITS_MAX:
                self.is_partial = True
                break
            if id in seen or not references.is_child(root.id, id) or not self.may_see(id):
                continue
            seen.add(id)
            task = self._read(id)
            if task is not None:
                if task.state is State.COMPLETED or task.created_ms < root.created_ms:
                    continue
                found.append(task)
                cost += step_log.read_header(self._txn, task).undo_count
                ids += [parent for parent, _condition in read_edges(self._txn, id)]  # The earlier parts of a chain.
            if len(ids) <= VISITS_MAX and (task is None or _has_failed(task)):
                ids += islice(self._iter_parts(id, task), VISITS_MAX)
        return found

    def inspect(self, task: Task) -> Iterator[_Finding]:
        """Yield the findings about one unsuccessful task and its own compensations."""
        header = step_log.read_header(self._txn, task)
        if task.reason == Reason.CLEANUP:
            yield self._follow(task.id)
        if header.undo_ms:
            yield _Finding("stuck" if header.is_undone else "scheduled", task.id, "is not compensated yet")
        if not header.is_undone or header.has_successor:
            return
        yield _Finding("running" if header.undos_pending_below else "complete")
        if step_log.read_rejected_undos(self._txn, task.id, 1):
            yield _Finding("failed", task.id, "has a rejected compensation")
        for _number, raw in step_log.iter_undos_reversed(self._txn, task.id, header.record_count):
            state, _reason = dependency_edges.read_state(self._txn, id := parse(raw).id)
            if state is None or state is State.COMPLETED:
                continue
            if state not in FINAL_STATES:
                yield self._follow(id)
                return  # The remaining compensations come after this one.
            yield _Finding("failed", id, f"is {state.name.lower()}")

    def _follow(self, id: bytes) -> _Finding:
        """Follow the waits of an unfinished item to the task that must make progress next."""
        for _ in range(LINKS_MAX):
            if not self.may_see(id):
                break
            task = self._read(id)
            if task is None:
                awaited = list(self._iter_parts(id, None))
            elif obstacle := self._find_obstacle(task):
                return _Finding("stuck", id, obstacle)
            else:
                edges = dependency_edges.unresolved_edges(self._txn, task) if task.state is State.WAITING else []
                awaited = [parent for parent, _condition in edges]
            if (next_id := next(filter(self._is_unfinished, awaited), None)) is None:
                break
            id = next_id
        return _Finding("running", id)

    def _find_obstacle(self, task: Task) -> str:
        if task.reason == Reason.DIVERGED:
            return "is paused"
        if task.state is State.SCHEDULED and task.attempt:
            return "has failed, and is waiting for a retry"
        if task.state is State.PENDING:
            for blocker in find_blockers(self._txn, task, self._now_ms, self._workers):
                if isinstance(blocker, kinds.QueuePaused):
                    return "is in a paused queue"
                if isinstance(blocker, kinds.WorkerBlocker):
                    return "has no worker"
                if isinstance(blocker, kinds.LimitWait) and blocker.is_paused:
                    return "needs a paused limit"
        return ""

    def _iter_parts(self, id: bytes, task: Task | None) -> Iterator[bytes]:
        """Yield the items that a task refers to, or the members of a group."""
        if task is None:
            return (row.id for row in group.read_members(self._txn, id, b"", VISITS_MAX))
        return (key[keys.REFERENCE_ITEM] for key, _ in scan(self._txn, Table.KEYS, keys.reference(id)))

    def _is_unfinished(self, id: bytes) -> bool:
        return dependency_edges.read_state(self._txn, id)[0] not in (None, *FINAL_STATES)

    def _read(self, id: bytes) -> Task | None:
        return t.read_task(self._txn, id)
