"""Builds the view of a group (``GroupView``) and the views of its members."""

from tq import limits
from tq.errors import InvalidRequest, NotFound
from tq.model.enums import PURGED, STATE_NAMES, State, final_error
from tq.model.views import GroupView, TaskView
from tq.statemachine.tasks import debounce, tombstones
from tq.statemachine.tasks import task as t
from tq.statemachine.views.task_view import task_view, view_bytes
from tq.statemachine.workflows import group, group_record
from tq.statemachine.workflows.group_record import Group
from tq.store.keys import POSITION
from tq.store.txn import ReadTxn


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
