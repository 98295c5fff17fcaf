"""Decides which tasks and groups of a cancelled workflow continue, because something outside it still needs them."""

from collections.abc import Iterator
from typing import Final

from tq import limits
from tq.model.enums import STEP_HEADER, Reason, State
from tq.model.task_spec import ON_DONE, ON_FAILURE
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.tasks import sparing
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Task
from tq.statemachine.tasks.transitions import PARENT_ENDED, load
from tq.statemachine.workflows import group, inputs, mirrors, records
from tq.statemachine.workflows.group_record import Group
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import Pair

WAITERS_PAGE: Final = 1_000
_DEPTH_MAX: Final = 8
"""How many cancelled members the search passes on its way to a task outside the workflow."""
_VISIT_COST_BYTES: Final = limits.KIB


def iter_enclosing(ctx: ApplyContext, item: Task | Group) -> Iterator[Group]:
    while item.member is not None:
        item = group.must_load(ctx, item.member.group)
        yield item


def find_outermost(ctx: ApplyContext, item: Task | Group) -> Task | Group:
    """Return the outermost group around a task or group, or the item itself if it is in no group."""
    return [item, *iter_enclosing(ctx, item)][-1]


def is_in_cancelled_group(ctx: ApplyContext, item: Task | Group) -> bool:
    return any(outer.is_cancelled for outer in iter_enclosing(ctx, item))


def is_member_shared(ctx: ApplyContext, item: Task | Group) -> bool:
    """Return whether a member of a cancelled workflow's group must continue. A promise must only for another owner."""
    assert item.member is not None
    if sparing.is_shared(ctx, item.id):
        return True
    if item.reason == Reason.UNANSWERED:
        return False
    if group.is_adopted(ctx.txn, item, group.must_load(ctx, item.member.group)):
        creator = records.find_creator(ctx.txn, item)
        if creator is None or not creator.cancellation:
            return True
    return _has_waiters(item) and find_outside_waiter(ctx, item.id, b"")[0]


def find_outside_waiter(ctx: ApplyContext, id: bytes, after: bytes, depth: int = 0) -> tuple[bool, bytes | None]:
    """Search one page of the tasks that wait for ``id``, starting after the row ``after``.

    Return whether one of them will continue, and the row after which to search next, or None after the last page. The
    members of a cancelled group keep waiting until their slice is reached, but count only if they are shared.
    """
    record = mirrors.load_original(ctx, id)
    rows: list[Pair] = []
    for awaited in [id] if record is None else sorted(record.all_ids):
        prefix = keys.children(awaited, PARENT_ENDED)
        start, stop = keys.after(max(after, prefix)), keys.prefix_end(prefix)
        if len(rows) < WAITERS_PAGE and after < (stop or b""):
            rows += ctx.txn.scan(Table.KEYS, start, stop, WAITERS_PAGE - len(rows))
    for row, _ in rows:
        ctx.read_bytes += _VISIT_COST_BYTES
        *_, position, waiter_id, condition = keys.CHILD.unpack(row)
        waiter = load(ctx, waiter_id)
        if waiter is None or not _needs_outcome(ctx, waiter, position, condition):
            continue
        if condition == ON_DONE and _only_follows_member(ctx, waiter, id):
            continue
        if not is_in_cancelled_group(ctx, waiter):
            return True, None
        may_descend = _has_waiters(waiter) and depth < _DEPTH_MAX and not ctx.is_read_budget_spent
        if may_descend and find_outside_waiter(ctx, waiter.id, b"", depth + 1)[0]:
            return True, None
    return False, rows[-1][0] if len(rows) == WAITERS_PAGE else None


def _has_waiters(item: Task | Group) -> bool:
    return bool(item.flags & t.HAS_CHILDREN) if isinstance(item, Task) else item.has_children or bool(item.mirrors)


def _needs_outcome(ctx: ApplyContext, waiter: Task, position: bytes, condition: int) -> bool:
    """Return whether a dependent's row is current, and the dependent needs more than the end of its parent.

    Error handlers, cleanups and compensations only wait for the parent to be over.
    """
    if waiter.state is not State.WAITING or keys.POSITION.pack(waiter.ready_index, waiter.ready_ordinal) != position:
        return False
    if condition == ON_FAILURE or waiter.reason == Reason.CLEANUP:
        return False
    may_be_compensation = condition == ON_DONE and not waiter.fence and waiter.member is None
    return not (may_be_compensation and STEP_HEADER in dict(ctx.load_spec(waiter.id).headers))


def _only_follows_member(ctx: ApplyContext, waiter: Task, id: bytes) -> bool:
    """Return whether a task outside any workflow has ``After(id, "done")`` for a member, without its result."""
    item = load(ctx, id) or group.load(ctx, id)
    if item is None or item.member is None or waiter.fence or id in dict(inputs.read_inputs(ctx.txn, waiter.id)):
        return False
    return records.find_creator(ctx.txn, waiter) is None
