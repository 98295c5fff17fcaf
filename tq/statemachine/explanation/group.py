"""The explanation of a group."""

from collections.abc import Iterator
from itertools import islice
from typing import Any, Final

from tq.model.enums import FINAL_STATES, NO_FAILURE, Reason, State
from tq.model.explain_facts import Clause, clause
from tq.statemachine.durable import compensated_children
from tq.statemachine.explanation.inquiry import (
    LISTED_MAX,
    Inquiry,
    check_cancelled_successor,
    check_retry,
    check_withdrawal,
)
from tq.statemachine.tasks import task as t
from tq.statemachine.views.task_view import add_awaited_by
from tq.statemachine.workflows import dependency_edges, group, group_record
from tq.statemachine.workflows.group_record import Group
from tq.store.tables import Table
from tq.store.txn import ReadTxn

SAGA_SEARCHES_MAX: Final = 64  # The search for each member's saga reads several rows.
PAGE_MEMBERS: Final = 500
SCANNED_MAX: Final = 10_000
"""The maximum number of members scanned for an explanation."""


def explain_group(inquiry: Inquiry, record: Group) -> Iterator[Clause | None]:
    """Yield the clauses about a group. Dependents and failed members that the caller may not see are omitted."""
    children = dependency_edges.iter_children(inquiry.txn, record.id, LISTED_MAX)
    if dependents := [[child.id, child.state.name.lower()] for child in children if inquiry.may_see(child.id)]:
        inquiry.facts["dependents"] = dependents[:LISTED_MAX]
    has_failed = record.state in FINAL_STATES and record.state is not State.COMPLETED
    if has_failed and _has_compensated_member(inquiry.txn, record):
        inquiry.facts["is_undone"] = inquiry.facts["is_undone_by_parent"] = True
    if record.state is State.COMPLETED:
        yield clause("group.completed" if record.total else "group.empty", total=record.total)
    elif record.state is State.CANCELLED:
        yield clause("group.cancelled", completed=inquiry.facts["members"]["completed"], total=record.total)
        yield check_retry(inquiry, record)
    elif record.reason == Reason.ABANDONED:
        yield clause("group.abandoned")
    else:
        yield from (_check_dead if has_failed else _check_running)(inquiry, record)
    if record.original:
        yield clause("group.mirror", id=record.original)
    yield check_cancelled_successor(inquiry, record.id)
    yield check_withdrawal(inquiry, record)
    add_awaited_by(inquiry.txn, record, inquiry.facts, inquiry.is_visible)


def _check_dead(inquiry: Inquiry, record: Group) -> Iterator[Clause]:
    facts, failed = inquiry.facts, record.failure_count
    yield clause("group.dead", failed=failed, total=record.total)
    for id, state in _add_failed_members(inquiry, record)[:1]:
        yield clause("group.first_failure", id=id, state=state)
    if "is_undone" in facts:
        yield clause("compensation.by_parent", id=None)
    elif failed and failed == record.purged_failure_count:
        facts["is_failure_purged"] = True
        yield clause("group.failures_purged")
    else:
        yield check_retry(inquiry, record) or clause("group.retryable")


def _check_running(inquiry: Inquiry, record: Group) -> Iterator[Clause]:
    facts = inquiry.facts
    if record.failure_count:
        _add_failed_members(inquiry, record)
    ended = record.total - sum([record.counts[state] for state in group_record.UNFINISHED_STATES])
    yield clause("group.running", ended=ended, total=record.total, failed=record.failure_count)
    if record.unfinished_count:
        facts["waits_for"] = _unfinished_members(inquiry.txn, record)
        for id, state in facts["waits_for"][:1]:
            yield clause("group.waiting", id=id, state=state)
    else:  # The group is still open for more members. It fails when its timer fires.
        facts["given_up_in_ms"] = inquiry.ms_until(record.timer_ms)
        yield clause("group.open", left_s=facts["given_up_in_ms"] // 1000)


def _add_failed_members(inquiry: Inquiry, record: Group) -> list[list[Any]]:
    inquiry.facts["failed_members"] = [row for row in _failed_members(inquiry.txn, record) if inquiry.may_see(row[0])]
    return inquiry.facts["failed_members"]


def _unfinished_members(txn: ReadTxn, record: Group) -> list[list[Any]]:
    """Return ``[ID, state name]`` for the first few unfinished members."""
    unfinished = (
        [id, state.name.lower()]
        for id, state, _reason in _scan_incomplete(txn, record, with_steps=True)
        if state not in FINAL_STATES
    )
    return list(islice(unfinished, min(LISTED_MAX, record.unfinished_count)))


def _scan_incomplete(txn: ReadTxn, record: Group, *, with_steps: bool) -> Iterator[tuple[bytes, State, int]]:
    """Yield the ID, state and reason of each stored member that has not completed, among the first ``SCANNED_MAX``."""
    position = b""
    seen: set[bytes] = set()  # A task can be listed twice.
    for _page in range(SCANNED_MAX // PAGE_MEMBERS):
        rows = group.read_members(txn, record.id, position, PAGE_MEMBERS)
        ids = [id for _position, id, is_step, _is_alias in rows if with_steps or not is_step]
        headers = txn.get_many(Table.TASKS, ids)
        for id in ids:
            if id in seen or (id in headers and t.state_of(headers[id]) is State.COMPLETED):
                continue
            seen.add(id)
            if (found := _read_state(txn, id)) is not None and found[0] is not State.COMPLETED:
                yield id, *found
        if len(rows) < PAGE_MEMBERS:
            return
        position = rows[-1].position


def _has_compensated_member(txn: ReadTxn, record: Group) -> bool:
    """Return whether a saga has started to compensate one of the first members that a retry would run again."""
    ids = [id for id, _state, _reason in islice(_scan_incomplete(txn, record, with_steps=True), SAGA_SEARCHES_MAX)]
    cache: compensated_children.UndoCache = {}
    return any(
        compensated_children.find_compensation(txn, t.unpack(id, raw), cache) is not None
        for id, raw in txn.get_many(Table.TASKS, ids).items()
    )


def _failed_members(txn: ReadTxn, record: Group) -> list[list[Any]]:
    """Return ``[ID, state name]`` for the first few tasks that made a group fail.

    A skipped member is reported as the task whose failure caused the skip. Purged members, intermediate tasks of chains
    (steps), and members that were unneeded or replaced (``NO_FAILURE``) are ignored.
    """
    failures: dict[bytes, str] = {}
    causes = dependency_edges.RootCauseFinder(txn)
    incomplete = _scan_incomplete(txn, record, with_steps=False)
    failed = ((id, state) for id, state, reason in incomplete if state in FINAL_STATES and reason not in NO_FAILURE)
    for id, member_state in islice(failed, min(PAGE_MEMBERS, record.failure_count)):
        cause = causes.find(id)
        state, _reason = _read_state(txn, cause) or (member_state, 0)
        failures[cause] = state.name.lower()
        if len(failures) == LISTED_MAX:
            break
    return [[id, state] for id, state in failures.items()]


def _read_state(txn: ReadTxn, id: bytes) -> tuple[State, int] | None:
    """Return a member's state and the reason for that state, or None if it was purged."""
    raw = txn.get(Table.TASKS, id)
    if raw is not None:
        return t.state_of(raw), t.reason_of(raw)
    nested_group = group.read(txn, id)
    return None if nested_group is None else (nested_group.state, nested_group.reason)
