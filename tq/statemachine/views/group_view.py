"""Builds the view of a group (``GroupView``), the views of its members, and its explanation."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any, Final, cast

from tq import limits
from tq.errors import InvalidRequest, NotFound
from tq.model.enums import FINAL_STATES, NO_FAILURE, PURGED, STATE_NAMES, Reason, State, final_error
from tq.model.explain_facts import WireFacts
from tq.model.views import GroupView, TaskView
from tq.statemachine.durable import compensated_children
from tq.statemachine.tasks import debounce, tombstones
from tq.statemachine.tasks import task as t
from tq.statemachine.views.task_view import task_view, view_bytes
from tq.statemachine.workflows import dependency_edges, group, group_record
from tq.statemachine.workflows.group_record import Group
from tq.store.keys import POSITION
from tq.store.tables import Table
from tq.store.txn import ReadTxn
from tq.util.quantities import pluralize

SAGA_SEARCHES_MAX: Final = 64  # The search for each member's saga reads several rows.
PAGE_MEMBERS: Final = 500
SCANNED_MAX: Final = 10_000
"""The maximum number of members scanned for an explanation."""
SHOWN_MAX: Final = 10


def group_view(record: Group) -> GroupView:
    """Return the view of a group. ``type`` is its name, and ``queue`` is one of its members' queues."""
    members = dict(zip(STATE_NAMES, record.counts, strict=False))
    return {
        "id": record.id,
        "type": record.name,
        "queue": record.queues[0] if record.queues else "",
        "queues": record.queues,
        # A group has no priority, but its view has the same basic fields as a task's.
        "priority": limits.PRIORITY_DEFAULT,
        "state": record.state.name.lower(),
        "reason": t.REASON_NAMES[record.reason],
        "created_ms": record.created_ms,
        "ended_ms": record.ended_ms or None,
        "cancelling": record.is_cancelled and record.state is State.RUNNING,
        "open": record.open_ms > 0,
        "group": None if record.member is None else record.member.group,
        "members": {
            "total": record.total,
            **members,
            # These members were skipped because they handle a failure that did not happen.
            "unneeded": record.counts[group_record.UNNEEDED],
            "failed": record.failure_count,
        },
    }


def group_members(
    txn: ReadTxn, id: bytes, parts: int, limit: int, cursor: bytes | None
) -> tuple[list[TaskView], bytes | None]:
    """Return up to ``limit`` members in submission order, and a cursor. Large members shorten the page.

    A task that was submitted twice appears twice. ``step`` marks an intermediate task of a chain. A task that
    debouncing replaced is shown as its replacement once that has finished. A purged member has only its ID. ``parts``
    is a bit mask of the optional data to include, such as the result.

    Raises:
        NotFound: There is no such group.
        InvalidRequest: The cursor is invalid.
    """
    if group.read(txn, id) is None:
        raise NotFound(f"there is no group {id.hex()}", detail={"purged": tombstones.find(txn, id) is not None})
    if cursor is not None and len(cursor) != POSITION.size:
        raise InvalidRequest.of("cursor", cursor, "must come from the previous page of the group's members")
    views: list[TaskView] = []
    size = 0
    for position, member, is_step, _is_alias in group.read_members(txn, id, cursor or b"", limit):
        view, spec_bytes = _member_view(txn, debounce.find_finished_replacement(txn, member), parts)
        view = view or _purged_view(member, id)
        view["step"] = is_step
        views.append(view)
        size += spec_bytes + view_bytes(view)
        if len(views) == limit or size >= limits.LIST_READ_BYTES_MAX:
            return views, position
    return views, None


def explain_group(
    txn: ReadTxn, record: Group, now_ms: int, is_visible: Callable[[bytes], bool] | None = None
) -> tuple[str, WireFacts]:
    """Return a sentence that explains a group's state, and the facts behind it, for ``tq explain``.

    ``is_visible`` returns whether the caller may see a task. Dependents and failed members that it rejects are omitted.
    """
    facts = cast(WireFacts, group_view(record))
    dependents = [
        [child.id, child.state.name.lower()]
        for child in dependency_edges.iter_children(txn, record.id, SHOWN_MAX)
        if is_visible is None or is_visible(child.id)
    ]
    if dependents:
        facts["dependents"] = dependents[:SHOWN_MAX]
    members = facts["members"]
    total, failed = record.total, record.failure_count
    of_total = f"of {pluralize(total, 'member')}"
    if record.state is State.COMPLETED:
        return (
            f"completed: {total:,} {of_total} succeeded" if total else "completed: the group has no members",
            facts,
        )
    if record.state in FINAL_STATES and _has_compensated_member(txn, record):
        facts["is_undone"] = facts["is_undone_by_parent"] = True
    if record.state is State.CANCELLED:
        return f"cancelled: {members['completed']:,} {of_total} completed", facts
    if record.reason == Reason.ABANDONED:
        return (
            "dead: the group was left open for too long without new members; "
            "retry it to finish with the members it has",
            facts,
        )
    if failed or record.state is State.DEAD:
        failures = _failed_members(txn, record)
        facts["failed_members"] = [member for member in failures if is_visible is None or is_visible(member[0])]
    if record.state is State.DEAD:
        first = facts["failed_members"]
        example = f"; the first failure is {_describe_member(first[0])}" if first else ""
        outlook = "retrying the group reruns them"
        if "is_undone" in facts:
            outlook = "its parent has started to compensate it"
        elif failed and failed == record.purged_failure_count:
            facts["is_failure_purged"] = True
            outlook = "they have been deleted, so the group cannot be retried"
        return f"dead: {failed:,} {of_total} did not complete{example}; {outlook}", facts
    ended = total - sum([record.counts[state] for state in group_record.UNFINISHED_STATES])
    progress = f"running: {ended:,} {of_total} finished" + (f", {failed:,} of them unsuccessfully" if failed else "")
    if record.unfinished_count:
        first = facts["waits_for"] = _unfinished_members(txn, record)
        return progress + (f"; waiting for {_describe_member(first[0])}" if first else ""), facts
    # All members have finished, but the group is still open for more. It fails when its timer fires.
    left_ms = facts["given_up_in_ms"] = max(0, record.timer_ms - now_ms)
    return (
        f"{progress}; the group is still open, and fails in {left_ms // 1000} s unless it is closed or "
        "gets new members",
        facts,
    )


def _member_view(txn: ReadTxn, id: bytes, parts: int) -> tuple[TaskView | None, int]:
    """Return the view of a member task or nested group, and the size of the spec that had to be read for it.

    The view is None if the member was purged. ``parts`` is a combination of the ``task_view.PART_*`` flags.
    """
    task = t.read_task(txn, id)
    if task is not None:
        return task_view(txn, task, parts), task.spec_bytes
    nested_group = group.read(txn, id)
    return None if nested_group is None else group_view(nested_group), 0


def _purged_view(id: bytes, group_id: bytes) -> TaskView:
    return {
        "id": id,
        "type": "",
        "queue": "",
        "priority": limits.PRIORITY_DEFAULT,
        "state": PURGED,
        "group": group_id,
        "error": final_error(PURGED),
    }


def _unfinished_members(txn: ReadTxn, record: Group) -> list[list[Any]]:
    """Return ``[ID, state name]`` for the first few unfinished members."""
    unfinished = (
        [id, state.name.lower()]
        for id, state, _reason in _scan_incomplete(txn, record, with_steps=True)
        if state not in FINAL_STATES
    )
    return list(islice(unfinished, min(SHOWN_MAX, record.unfinished_count)))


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
        if len(failures) == SHOWN_MAX:
            break
    return [[id, state] for id, state in failures.items()]


def _read_state(txn: ReadTxn, id: bytes) -> tuple[State, int] | None:
    """Return a member's state and the reason for that state, or None if it was purged."""
    raw = txn.get(Table.TASKS, id)
    if raw is not None:
        return t.state_of(raw), t.reason_of(raw)
    nested_group = group.read(txn, id)
    return None if nested_group is None else (nested_group.state, nested_group.reason)


def _describe_member(member: list[Any]) -> str:
    id, state = member
    return f"{id.hex()}, which is {state}"
