"""A group as users see it: one map, in the manner of a task's (``task_view.py``), so that whoever looks at tasks can
look at groups; its members, page by page; and why it is where it is."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from tq import limits
from tq.errors import InvalidRequest, NotFound
from tq.model.enums import FINAL_STATES, NO_FAILURE, PURGED, STATE_NAMES, Reason, State, final_error
from tq.statemachine.tasks import debounce
from tq.statemachine.tasks import task as t
from tq.statemachine.views.task_view import task_view, view_bytes
from tq.statemachine.workflows import dependency_edges, group
from tq.statemachine.workflows.group import Group
from tq.store.keys import POSITION
from tq.store.tables import Table
from tq.store.txn import ReadTxn

SCANNED_MAX: Final = 1_000
"""Members that are looked at for a sentence."""
SHOWN_MAX: Final = 10


def group_view(found: Group) -> dict[str, Any]:
    """``type`` is its name, ``queue`` one of those of its members."""
    members = dict(zip(STATE_NAMES, found.counts, strict=False))
    return {
        "id": found.id,
        "type": found.name,
        "queue": found.queues[0] if found.queues else "",
        "queues": found.queues,
        "priority": limits.PRIORITY_DEFAULT,
        "state": found.state.name.lower(),
        "reason": t.REASON_NAMES[found.reason],
        "created_ms": found.created_ms,
        "ended_ms": found.ended_ms or None,
        "cancelling": found.is_cancelled and found.state is State.RUNNING,
        "open": found.open_ms > 0,
        "group": None if found.member is None else found.member.group,
        "members": {
            "total": found.total,
            **members,
            "unneeded": found.counts[group.UNNEEDED],
            "failed": found.failure_count,
        },
    }


def group_members(
    txn: ReadTxn, id: bytes, parts: int, limit: int, cursor: bytes | None
) -> tuple[list[dict[str, Any]], bytes | None]:
    """Up to ``limit`` of them, in the order of the calls, one for each, and the cursor; fewer if they are large. Of one
    that was replaced its heir is shown, when that has ended; of one that was purged the id.

    Raises NotFound; InvalidRequest: the cursor is not one.
    """
    if group.read(txn, id) is None:
        raise NotFound(f"there is no group {id.hex()}", detail={"purged": txn.get(Table.TOMBSTONES, id) is not None})
    if cursor is not None and len(cursor) != POSITION.size:
        raise InvalidRequest.of("cursor", cursor, "must come from the previous page of the group's members")
    found: list[dict[str, Any]] = []
    size = 0
    for place, member, is_step, _is_again in group.read_members(txn, id, cursor or b"", limit):
        shown, spec_bytes = _member_view(txn, debounce.find_finished_replacement(txn, member), parts)
        shown = shown or _purged_view(member, id)
        found.append({**shown, "step": is_step})
        size += spec_bytes + view_bytes(shown)
        if len(found) == limit or size >= limits.LIST_READ_BYTES_MAX:
            return found, place
    return found, None


def explain_group(
    txn: ReadTxn, found: Group, now_ms: int, is_seen: Callable[[bytes], bool] | None = None
) -> tuple[str, dict[str, Any]]:
    """As ``explain.explain`` of a task."""
    facts = group_view(found)
    members = facts["members"]
    total, failed = found.total, found.failure_count
    if found.state is State.COMPLETED:
        return (
            f"completed: {total} of {total} members succeeded" if total else "completed: the group has no members",
            facts,
        )
    if found.state is State.CANCELLED:
        return f"cancelled: {members['completed']} of {total} members completed", facts
    if found.reason == Reason.ABANDONED:
        return (
            "dead: the group was left open for too long without new members; retry it to finish with the members it has",
            facts,
        )
    if found.state is State.DEAD:
        blamed = _failed_members(txn, found)
        first = facts["failed_members"] = [one for one in blamed if is_seen is None or is_seen(one[0])]
        which = f"; the first failure is {_describe_member(first[0])}" if first else ""
        return f"dead: {failed} of {total} members did not complete{which}; retrying the group reruns them", facts
    ended = total - sum([found.counts[state] for state in group.UNFINISHED_STATES])
    far = f"running: {ended} of {total} members finished" + (f", {failed} of them unsuccessfully" if failed else "")
    if found.unfinished_count:
        first = facts["waits_for"] = _unfinished_members(txn, found)
        return far + (f"; waiting for {_describe_member(first[0])}" if first else ""), facts
    left_ms = facts["given_up_in_ms"] = max(0, found.timer_ms - now_ms)
    return (
        f"{far}; the group is still open, and fails in {left_ms // 1000} s unless it is closed or gets new members",
        facts,
    )


def _member_view(txn: ReadTxn, id: bytes, parts: int) -> tuple[dict[str, Any] | None, int]:
    """Return a member, or None if it was purged, and the size of the spec that had to be read for it."""
    raw = txn.get(Table.TASKS, id)
    if raw is not None:
        task = t.unpack(id, raw)
        return task_view(txn, task, parts), task.spec_bytes
    inner = group.read(txn, id)
    return None if inner is None else group_view(inner), 0


def _purged_view(id: bytes, home: bytes) -> dict[str, Any]:
    """Nobody knows any more what it was."""
    nothing = {"type": "", "queue": "", "priority": limits.PRIORITY_DEFAULT}
    return {"id": id, **nothing, "state": PURGED, "group": home, "error": final_error(PURGED)}


def _unfinished_members(txn: ReadTxn, found: Group) -> list[list[Any]]:
    """``[id, state]`` of the first members that have not ended."""
    ids = dict.fromkeys([row.id for row in group.read_members(txn, found.id, b"", SCANNED_MAX)])
    ends = [(id, end) for id in ids if (end := _read_state(txn, id)) is not None]
    return [[id, state.name.lower()] for id, (state, _reason) in ends if state not in FINAL_STATES][:SHOWN_MAX]


def _failed_members(txn: ReadTxn, found: Group) -> list[list[Any]]:
    """``[id, state]`` of the first ones that have failed; not of those that were skipped because of them."""
    blamed: dict[bytes, str] = {}
    causes = dependency_edges.RootCauseFinder(txn)
    for _place, id, is_step, _is_again in group.read_members(txn, found.id, b"", SCANNED_MAX):
        state, reason = _read_state(txn, id) or (State.COMPLETED, 0)
        if state in FINAL_STATES and state is not State.COMPLETED and reason not in NO_FAILURE and not is_step:
            cause = causes.find(id)
            state, _reason = _read_state(txn, cause) or (state, 0)
            blamed[cause] = state.name.lower()
            if len(blamed) == SHOWN_MAX:
                break
    return [[id, state] for id, state in blamed.items()]


def _read_state(txn: ReadTxn, id: bytes) -> tuple[State, int] | None:
    """State and reason of a member; None: it was purged."""
    raw = txn.get(Table.TASKS, id)
    if raw is not None:
        return t.state_of(raw), t.reason_of(raw)
    inner = group.read(txn, id)
    return None if inner is None else (inner.state, inner.reason)


def _describe_member(member: list[Any]) -> str:
    id, state = member
    return f"{id.hex()}, which is {state}"
