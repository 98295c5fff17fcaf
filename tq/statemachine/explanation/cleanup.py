"""The clauses about an unsuccessful task's cleanup, its compensations, and the children that are still unfinished.

The status covers the compensations of the task and of its unsuccessful descendants, with or without
``wait_for_cleanup``. It is derived on each request, because an operator can retry a failed compensation at any time.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Any, Final, NamedTuple
from uuid import UUID

from tq import limits
from tq.model import cbor
from tq.model.enums import FINAL_STATES, Reason, State
from tq.model.explain_facts import Clause, CleanupStatus, clause, format_error
from tq.model.step_record import ABORTED_CLEANUP_ROW, SETTLED_ROW
from tq.model.task_spec import parse
from tq.statemachine import stored_text
from tq.statemachine.attempts import history
from tq.statemachine.blockers.cleanups import find_obstacle
from tq.statemachine.blockers.workers import Workers
from tq.statemachine.durable import cleanup_record, compensated_children, references, step_log
from tq.statemachine.durable.cleanup_record import Progress, Unwinding
from tq.statemachine.explanation.inquiry import LISTED_MAX, Inquiry
from tq.statemachine.queues import queue_settings
from tq.statemachine.queues.interning import find_number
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
UNDOS_LISTED_MAX: Final = 100
_PRECEDENCE: Final[list[CleanupStatus]] = ["stuck", "running", "scheduled", "failed", "complete"]


class _Finding(NamedTuple):
    status: CleanupStatus
    id: bytes | None = None  # The task that accounts for the status.
    detail: Clause | None = None
    is_unwinding: bool = False  # Whether the status is that of the task's own ``finally`` and ``with`` blocks.


def check_cleanup(inquiry: Inquiry, task: Task) -> list[Clause]:
    """Return the clauses about a task's cleanup and its unfinished children."""
    if not task.flags & t.HAS_CHECKPOINT_OR_STEPS or not _has_failed(task):
        return []
    txn, facts, clauses = inquiry.txn, inquiry.facts, []
    search = _Search(txn, inquiry.now_ms, inquiry.workers, inquiry.is_visible)
    descendants = search.list_descendants(task)
    findings = [found for item in (task, *descendants) if _has_failed(item) for found in search.inspect(item)]
    if (cleanup := cleanup_record.read(txn, task.id)) is not None:
        facts["cleanup_started_ms"] = cleanup.started_ms
        findings.append(_Finding("complete"))
    if findings:
        status, id, detail, is_unwinding = min(findings, key=lambda finding: _PRECEDENCE.index(finding.status))
        facts["cleanup"] = status
        if id is not None and is_unwinding and search.may_see(id):
            facts["unwinding_task"] = str(UUID(bytes=id))
        elif id is not None and id != task.id and search.may_see(id):
            facts["cleanup_task"] = id
        else:
            detail = None
        clauses.append(clause("cleanup", status=status, has_failed=status == "failed", id=id, detail=detail))
    if cleanup is not None and cleanup.unwinding is not None:
        clauses += _check_unwinding(inquiry, task, cleanup.unwinding)
    children = [child for child in descendants if child.state not in FINAL_STATES and child.reason != Reason.UNANSWERED]
    if children and task.state in FINAL_STATES:
        facts["unfinished_children"] = [
            [child.id, queue_and_type(txn, child)[1], child.state.name.lower()] for child in children[:LISTED_MAX]
        ]
        id, type_, state = facts["unfinished_children"][0]
        clauses.append(clause("unfinished_child", id=id, type=type_, state=state, more=len(children) - 1))
    if search.is_partial:
        clauses.append(clause("cleanup.partly_checked", count=VISITS_MAX))
    return clauses


def _check_unwinding(inquiry: Inquiry, task: Task, unwinding: Unwinding) -> Iterator[Clause]:
    if unwinding.progress == Progress.SKIPPED:
        yield clause("unwinding.skipped")
    elif task.state in FINAL_STATES and unwinding.ending_number:
        yield clause("unwinding.ran")
    if task.state in FINAL_STATES and unwinding.ending_number:
        inquiry.facts["has_unwound"] = True
    attempts = [row for row in inquiry.facts["history"] if row["outcome"] != history.STALE]
    if unwinding.progress != Progress.DONE and attempts and attempts[-1]["outcome"] == history.CLEANUP_FAILED:
        yield clause("unwinding.error", error=format_error(attempts[-1]["error"] or []))


def is_cleanup_complete(txn: ReadTxn, task: Task) -> bool:
    """Return whether all compensations of a finished task and of its unsuccessful descendants have completed."""
    search = _Search(txn, task.ended_ms, None, None)
    tasks = filter(_has_failed, (task, *search.list_descendants(task)))
    return all(found.status == "complete" for item in tasks for found in search.inspect(item)) and not search.is_partial


def has_open_blocks(txn: ReadTxn, task: Task) -> bool:
    """Return whether an unsuccessful task has left a cleanup block unfinished, and no unwinding will finish it."""
    cleanup, header = cleanup_record.read(txn, task.id), step_log.read_header(txn, task)
    unwinding = None if cleanup is None else cleanup.unwinding
    if unwinding is not None and unwinding.progress == Progress.FAILED:
        return True
    count = 0 if header.has_successor else (unwinding and unwinding.ending_number) or header.record_count
    rows = [txn.get(Table.HISTORY, keys.step_log_row(task.id, number)) or b"" for number in range(count)[-2:]]
    records = [row[step_log.TIME_BYTES :] for row in rows]
    return records[-1:] == [ABORTED_CLEANUP_ROW] or records == [ABORTED_CLEANUP_ROW, SETTLED_ROW]


def check_support(txn: ReadTxn, task: Task) -> Clause | None:
    """Return a clause for a task that finished before the cluster supported its ``wait_for_cleanup``."""
    if task.state is State.COMPLETED or not cleanup_record.is_requested(txn, task):
        return None
    is_ignored = task.state in FINAL_STATES and cleanup_record.read(txn, task.id) is None
    return clause("cleanup.unsupported") if is_ignored else None


def _has_failed(task: Task) -> bool:
    return task.is_cleaning_up or (task.state in FINAL_STATES and task.state is not State.COMPLETED)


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
        if task.is_cleaning_up:
            yield self._follow(task.id)
        if has_open_blocks(self._txn, task):
            yield _Finding("failed", task.id, clause("cleanup.not_unwound"), is_unwinding=True)
        if header.undo_ms:
            yield _Finding("stuck" if header.is_undone else "scheduled", task.id, clause("cleanup.not_compensated"))
        if not header.is_undone or header.has_successor:
            return
        yield _Finding("running" if header.undos_pending_below else "complete")
        if step_log.read_rejected_undos(self._txn, task.id, 1):
            yield _Finding("failed", task.id, clause("cleanup.rejected"))
        for _number, raw in step_log.iter_undos_reversed(self._txn, task.id, header.record_count):
            state, _reason = dependency_edges.read_state(self._txn, id := parse(raw).id)
            if state is None or state is State.COMPLETED:
                continue
            if state not in FINAL_STATES:
                yield self._follow(id)
                return  # The remaining compensations come after this one.
            yield _Finding("failed", id, clause("cleanup.ended", state=state.name.lower()))

    def _follow(self, id: bytes) -> _Finding:
        """Follow the waits of an unfinished item to the task that must make progress next."""
        for _ in range(LINKS_MAX):
            if not self.may_see(id):
                break
            task = self._read(id)
            if task is None:
                awaited = list(self._iter_parts(id, None))
            elif obstacle := find_obstacle(self._txn, task, self._now_ms, self._workers):
                return _Finding("stuck", id, clause(f"cleanup.{obstacle}"), task.is_unwinding)
            else:
                edges = dependency_edges.unresolved_edges(self._txn, task) if task.state is State.WAITING else []
                awaited = [parent for parent, _condition in edges]
            if (next_id := next(filter(self._is_unfinished, awaited), None)) is None:
                break
            id = next_id
        return _Finding("running", id)

    def _iter_parts(self, id: bytes, task: Task | None) -> Iterator[bytes]:
        """Yield the items that a task refers to, or the members of a group."""
        if task is None:
            return (row.id for row in group.read_members(self._txn, id, b"", VISITS_MAX))
        return (key[keys.REFERENCE_ITEM] for key, _ in scan(self._txn, Table.KEYS, keys.reference(id)))

    def _is_unfinished(self, id: bytes) -> bool:
        return dependency_edges.read_state(self._txn, id)[0] not in (None, *FINAL_STATES)

    def _read(self, id: bytes) -> Task | None:
        return t.read_task(self._txn, id)


# ---- A task's own compensations ----


def check_compensation(inquiry: Inquiry, task: Task) -> Iterator[Clause]:
    """Yield the clauses about the compensation or rerun of a finished task's steps."""
    header = step_log.read_header(inquiry.txn, task)
    if header.has_successor:
        # The rerun is now responsible for the steps' compensations, so this task will never run them.
        inquiry.facts["is_undone"], inquiry.facts["run_again_by"] = True, header.successor
        yield clause("run_again", id=header.successor)
    elif header.is_undone:
        yield from check_started_compensation(inquiry, task, header)
    elif header.undo_ms:
        yield clause("compensation.scheduled", left=inquiry.ms_until(header.undo_ms))


def check_started_compensation(inquiry: Inquiry, task: Task, header: step_log.Header) -> Iterator[Clause]:
    """Yield that the compensation of a task's steps has started, and which parts are blocked, failed or rejected."""
    txn, facts = inquiry.txn, inquiry.facts
    facts["is_undone"] = True
    # Compensations are submitted newest step first. If a timer is set to continue that, the next one is blocked.
    unsubmitted = step_log.iter_undos_reversed(txn, task.id, header.undos_pending_below) if header.undo_ms else ()
    blocked = next((_check_blocked(inquiry, raw) for _number, raw in unsubmitted), None)
    yield clause("compensation", has_ended=facts.get("cleanup") in ("failed", "complete"), blocked=blocked)
    if failed := _check_failed(inquiry, task, header):
        yield failed
    rejected = [
        [id, type_, stored_text.render(message, inquiry.is_visible)]
        for id, type_, message in step_log.read_rejected_undos(txn, task.id, UNDOS_LISTED_MAX)
    ]
    if rejected:
        facts["refused_undos"] = rejected
        _id, type_, message = rejected[0]
        yield clause("compensation.rejected", type=type_, message=message, more=len(rejected) - 1)


def check_undone_child(inquiry: Inquiry, task: Task) -> Clause | None:
    """Return a clause if a parent has started to compensate this finished task, which is then not to be retried."""
    if (
        task.state is State.COMPLETED
        or (found := compensated_children.find_compensation(inquiry.txn, task, {})) is None
    ):
        return None
    inquiry.facts["is_undone"] = inquiry.facts["is_undone_by_parent"] = True
    return clause("compensation.by_parent", id=inquiry.visible_id(found.saga))


def _check_failed(inquiry: Inquiry, task: Task, header: step_log.Header) -> Clause | None:
    """Return the compensations that finished without completing."""
    txn = inquiry.txn
    failed: list[tuple[int, list[Any]]] = []
    for number, raw in step_log.iter_undos_reversed(txn, task.id, header.record_count):
        spec = parse(raw)
        undo = txn.get(Table.TASKS, spec.id)
        if undo is not None and (state := t.state_of(undo)) in FINAL_STATES and state is not State.COMPLETED:
            failed.append((number, [spec.id, spec.type, state.name.lower()]))
    visible = [(number, row) for number, row in failed if inquiry.may_see(row[0])]
    if not visible:
        return clause("compensation.hidden_failure") if failed else None
    inquiry.facts["failed_undos"] = [row for _number, row in visible[:UNDOS_LISTED_MAX]]
    number, (id, type_, state_name) = visible[0]
    step = _read_step_name(txn, task, number)
    return clause("compensation.failed", id=id, type=type_, state=state_name, step=step, more=len(failed) - 1)


def _read_step_name(txn: ReadTxn, task: Task, number: int) -> str | None:
    """Return the name in a step record. The broker stores records without validating them, so it may have none."""
    rows, _cursor, _size = step_log.read_page(txn, task.id, keys.U32.pack(number), budget_bytes=0)
    try:
        _kind, _key, name, *_ = cbor.loads(rows[0][1])
    except IndexError, TypeError, ValueError:
        return None
    return str(name)[: limits.NAME_CHARS_MAX]


def _check_blocked(inquiry: Inquiry, undo: bytes) -> Clause:
    """Return why the next compensation, whose encoded spec is ``undo``, has not been submitted yet."""
    if inquiry.is_visible is not None:  # The API key must not learn about other queues.
        return clause("compensation.hidden_wait")
    txn, spec = inquiry.txn, parse(undo)
    number = find_number(txn, keys.KIND_QUEUE, spec.queue)
    if number is not None and (most := queue_settings.read(txn, number).max_length) is not None:
        length = sum(keys.unpack_u64(txn.get(Table.COUNTS, key)) for key in queue_settings.length_keys(number))
        if length >= most:
            return clause("compensation.queue_full", type=spec.type, queue=spec.queue, length=length, most=most)
    return clause("compensation.wait", type=spec.type, queue=spec.queue)
