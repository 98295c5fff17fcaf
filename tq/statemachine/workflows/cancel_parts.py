"""Cancels the parts of a recorded workflow, from the last to the first.

In that order, no part is released or skipped because an earlier one was cancelled, and a part for which a task still
waits is needed by something that continues. Such a part is spared, and so is one that another workflow or caller has
created (``sharing.py``).
"""

from typing import Any

from tq import limits
from tq.errors import TqError
from tq.model import cbor
from tq.model.enums import FINAL_STATES, State
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import WorkflowCancel
from tq.statemachine.durable import awaited_children, cancelled_children
from tq.statemachine.durable.compensated_children import ANCESTORS_MAX
from tq.statemachine.tasks import cancel, sparing, withdrawals
from tq.statemachine.tasks.task import Task
from tq.statemachine.tasks.transitions import load, must_load
from tq.statemachine.workflows import (
    cancel_request,
    dependency_edges,
    group,
    group_parts,
    lookup,
    mirrors,
    records,
    sharing,
)
from tq.statemachine.workflows.cancel_request import CancelRequest
from tq.statemachine.workflows.group_record import Group
from tq.statemachine.workflows.records import Workflow
from tq.store.tables import Table


def cancel_workflow(ctx: ApplyContext, command: WorkflowCancel) -> object:
    if (unfinished := lookup.find_unfinished_submission(ctx.txn, command.id)) is not None:
        cancel_request.queue(ctx, unfinished, CancelRequest(command.grace_ms))
        return None
    try:
        workflow = lookup.find_workflow(ctx.txn, command.id)
    except TqError as error:
        return error
    if workflow is None:
        task = must_load(ctx, command.id)
        withdrawals.record(ctx, task)
        cancel.cancel_task(ctx, task, command.grace_ms, with_handlers=True)
    else:
        cancel_request.queue(ctx, workflow, CancelRequest(command.grace_ms, is_direct=True))
    return None


def run_oldest(ctx: ApplyContext, budget: int) -> int:
    """Continue the oldest queued cancellation. Return how much of ``budget`` it used, or 0 if none is queued."""
    first = cancel_request.read_oldest(ctx.txn)
    if first is None:
        return 0
    key, raw = first
    cost, rest = _run_slice(ctx, cbor.loads(raw), budget)
    if rest is None:
        ctx.txn.delete(Table.KEYS, key)
    else:
        ctx.txn.put(Table.KEYS, key, cbor.dumps(rest))
    return budget if ctx.is_read_budget_spent else cost


def _run_slice(ctx: ApplyContext, work: list[Any], budget: int) -> tuple[int, list[Any] | None]:
    """Cancel some parts. Return the cost, and the work item for the remaining parts or None.

    The item's position is the number below which parts remain, and the waiter's row at which the next one's search for
    outside waiters continues.
    """
    action, workflow_id, after, below, fields = work
    request, workflow = CancelRequest(*fields), records.read(ctx.txn, workflow_id)
    if workflow is None or cancel.has_been_retried(ctx, request.parent):
        return 1, None
    saga = _find_cleaning_ancestor(ctx, request.parent or workflow.owner)
    max_count = -(-budget // limits.GROUP_WORK_COST)
    parts = records.read_parts_below(ctx.txn, workflow_id, below, max_count)
    for part in parts:
        if ctx.is_read_budget_spent:
            return budget, [action, workflow_id, after, below, fields]
        item = load(ctx, part.id) or mirrors.load_original(ctx, part.id)
        if item is not None and item.state not in FINAL_STATES:
            is_cancelled = request.is_direct and part.id == workflow.last_step
            if not is_cancelled and _may_cancel(ctx, workflow, item):
                if part.is_error_handler and request.spares_handlers:
                    is_needed, next_row = True, None
                else:
                    is_needed, next_row = sharing.find_outside_waiter(ctx, part.id, after)
                if next_row is not None:
                    return budget, [action, workflow_id, next_row, below, fields]
                is_cancelled = not is_needed and not sparing.is_shared(ctx, part.id)
            if is_cancelled:
                _cancel_part(ctx, workflow, item, request, saga)
        after, below = b"", part.number
    rest = [action, workflow_id, after, below, fields] if len(parts) == max_count else None
    return max(1, limits.GROUP_WORK_COST * len(parts)), rest


def _may_cancel(ctx: ApplyContext, workflow: Workflow, item: Task | Group) -> bool:
    """Return whether neither the creator of a part nor a group that it has joined still needs it."""
    if item.member is not None and not sharing.is_in_cancelled_group(ctx, item):
        return False
    creator = records.find_creator(ctx.txn, item)
    if creator is None:
        return False
    is_from_same_task = bool(workflow.owner) and creator.owner == workflow.owner
    return creator.id == workflow.id or is_from_same_task or bool(creator.cancellation)


def _cancel_part(
    ctx: ApplyContext, workflow: Workflow, item: Task | Group, request: CancelRequest, saga: bytes
) -> None:
    # The workflow that created a shared part has spared it for this one, and needs it again if it is retried.
    creator = records.find_creator(ctx.txn, item) or workflow
    for parent in dict.fromkeys([request.parent, b"" if creator.id == workflow.id else creator.restarted_by]):
        if parent and load(ctx, parent) is not None:
            cancel.list_for_parent(ctx, parent, item)
    if saga:
        cancelled_children.add(ctx, saga, item.id, is_restarted=False)
    if isinstance(item, Group):
        group_parts.cancel(ctx, item, request.grace_ms, group.CANCEL_UNSHARED)
        return
    # The function may also have started a dependency with `submit`, which only its creation time reveals.
    if request.since_ms is not None and item.state is State.WAITING and not item.fence:
        for dependency, _condition in dependency_edges.unresolved_edges(ctx.txn, item):
            if not records.is_part(ctx.txn, workflow.id, dependency):
                cancel.queue_orphan_check(ctx, dependency, request.since_ms, request.grace_ms, request.parent)
    cancel.cancel_task(ctx, item, request.grace_ms)


def _find_cleaning_ancestor(ctx: ApplyContext, id: bytes) -> bytes:
    """Return the ancestor of task ``id`` whose compensations must wait for that task's parts to stop, or empty."""
    for _ in range(ANCESTORS_MAX):
        item = load(ctx, id) if id else None
        if item is None:
            break
        outermost = sharing.find_outermost(ctx, item)
        creator = records.find_creator(ctx.txn, item)
        id = awaited_children.find_parent(ctx.txn, outermost.id) or (b"" if creator is None else creator.owner)
        if id and (ancestor := load(ctx, id)) is not None and ancestor.is_cleaning_up:
            return id
    return b""
