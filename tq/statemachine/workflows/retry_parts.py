"""Restarts the parts of a recorded workflow (``records.py``) that have not completed.

The retry first examines the parts from the last one backwards. It waits for each task that is still stopping, and ends
the search at the first step that has already used the outcome before it. Failures before that step were tolerated, and
stay as they are. It then restarts the remaining parts in order, so that each finds its dependency unfinished again.

A client drives the slices of its own retry (``retry_workflow.py``). For a retried owner, the work queue drives them
while that task is waiting, with no dependency yet and a ``waits_left`` of 0. The owner first takes its order key.
"""

from functools import partial
from typing import Any, Final, NamedTuple

from tq import limits
from tq.model.enums import FINAL_STATES, NO_FAILURE, Reason, State
from tq.model.task_spec import ON_SUCCESS
from tq.model.workflow_parts import RetryCursor
from tq.statemachine import replay_only
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.limits import key_limits
from tq.statemachine.log_formats import WITHDRAWALS_FORMAT
from tq.statemachine.tasks import withdrawals
from tq.statemachine.tasks.task import Task
from tq.statemachine.tasks.transitions import load, save
from tq.statemachine.workflows import (
    cancel_request,
    delegation,
    dependency_edges,
    group,
    group_parts,
    inputs,
    parked_work,
    plans,
    records,
)
from tq.statemachine.workflows.group_parts import RetryFunction
from tq.statemachine.workflows.group_record import Group
from tq.statemachine.workflows.records import Cancellation, Part, Workflow
from tq.store import keys

SLICE_PARTS: Final = 200


class Progress(NamedTuple):
    """The outcome of one slice.

    Attributes:
        cursor: Where the next slice begins, or None if the retry is complete.
        stopping: The task that must stop before the next slice can make progress, or None.
    """

    cursor: RetryCursor | None
    stopping: bytes | None = None
    has_restarted: bool = False
    cost: int = 1


def advance(
    ctx: ApplyContext, workflow: Workflow, cursor: RetryCursor | None, delay_ms: int, retry: RetryFunction
) -> Progress:
    """Do one slice of a workflow's retry. The first slice has no cursor."""
    cursor = cursor or RetryCursor(is_restarting=False, number=workflow.part_count)
    cursor = cursor._replace(number=min(cursor.number, workflow.part_count))
    if cancel_request.read_oldest(ctx.txn) is not None:  # A cancellation may not have reached all parts yet.
        ctx.has_workflow_work = True
        return Progress(cursor)
    infers_withdrawals = ctx.state_format < WITHDRAWALS_FORMAT and not cursor.is_restarting
    if not cursor.is_restarting:
        cursor, stopping = _examine(ctx, workflow, cursor.number)
        if not cursor.is_restarting:
            return Progress(cursor, stopping, cost=SLICE_PARTS)
    if workflow.cancellation or workflow.has_resumed_part:
        records.write(ctx.txn, workflow._replace(cancellation=Cancellation.NONE, has_resumed_part=False))
    parts, has_restarted = records.read_parts_from(ctx.txn, workflow.id, cursor.number, SLICE_PARTS), False
    cost = max(1, limits.GROUP_WORK_COST * len(parts))
    # Only a slice that has all of the remaining parts can tell that no step was cancelled.
    withdrawn = _infer_withdrawn(ctx, workflow, parts) if infers_withdrawals and len(parts) < SLICE_PARTS else []
    for part in parts:
        has_restarted |= part not in withdrawn and restart_part(ctx, workflow, part, delay_ms, retry)
        if ctx.is_read_budget_spent or part is parts[-1]:
            is_complete = part is parts[-1] and len(parts) < SLICE_PARTS
            rest = None if is_complete else RetryCursor(is_restarting=True, number=part.number + 1)
            return Progress(rest, None, has_restarted, cost)
    return Progress(None)


def _infer_withdrawn(ctx: ApplyContext, workflow: Workflow, parts: list[Part]) -> list[Part]:
    """Return the error handlers that were cancelled while the workflow continued, before ``WITHDRAWALS_FORMAT``."""
    if workflow.cancellation or workflow.has_resumed_part or ctx.state_format < replay_only.CANCELLED_HANDLERS_FORMAT:
        return []
    handlers = [part for part in parts if part.is_error_handler and is_cancelled(ctx, part.id)]
    if not handlers:
        return []
    items = {part: item for part in parts if (item := load(ctx, part.id) or group.load(ctx, part.id))}
    steps = [item for part, item in items.items() if not part.is_error_handler]
    if any(map(_may_have_been_cancelled, steps)):
        return []
    return [
        part
        for part in handlers
        if any(step.state not in FINAL_STATES or step.ended_ms > items[part].ended_ms for step in steps)
    ]


def _may_have_been_cancelled(step: Task | Group) -> bool:
    if isinstance(step, Group):
        return step.is_cancelled or step.counts[State.CANCELLED] > 0
    return step.state is State.CANCELLED or step.reason == Reason.DEADLINE  # A deadline can end a grace period.


def is_cancelled(ctx: ApplyContext, id: bytes) -> bool:
    """Return whether a task or group is cancelled. A group's members may still be stopping."""
    item = load(ctx, id) or group.load(ctx, id)
    return item is not None and (item.state is State.CANCELLED if isinstance(item, Task) else item.is_cancelled)


def _examine(ctx: ApplyContext, workflow: Workflow, below: int) -> tuple[RetryCursor, bytes | None]:
    """Return the next cursor, and the task that is still stopping or None."""
    parts = records.read_parts_below(ctx.txn, workflow.id, below, SLICE_PARTS)
    for part in parts:
        item = load(ctx, part.id) or group.load(ctx, part.id)
        if isinstance(item, Task) and item.is_stopping:
            return RetryCursor(is_restarting=False, number=below), part.id
        has_passed = item is not None and (
            item.state is State.COMPLETED or (isinstance(item, Task) and _has_taken_outcome(ctx, item))
        )
        # A shared step does not depend on this workflow's earlier steps.
        if has_passed and not part.is_error_handler and records.is_own_part(ctx.txn, workflow.id, part.id):
            return RetryCursor(is_restarting=True, number=part.number), None
        below = part.number
    is_done = len(parts) < SLICE_PARTS
    return RetryCursor(is_restarting=is_done, number=0 if is_done else below), None


def _has_taken_outcome(ctx: ApplyContext, task: Task) -> bool:
    if task.state in FINAL_STATES:
        return dependency_edges.has_used_inputs(ctx.txn, task)
    return not dependency_edges.has_open_dependencies(ctx.txn, task)


def restart_part(ctx: ApplyContext, workflow: Workflow, part: Part, delay_ms: int, retry: RetryFunction) -> bool:
    """Retry a part, and the dependencies outside the workflow that it lacks. Return whether anything was retried."""
    task = load(ctx, part.id)
    if task is None:
        record = group.load(ctx, part.id)
        if record is not None and record.state is State.DEAD and _keeps_cancelled_members(ctx, workflow, part):
            group_parts.retry_uncancelled(ctx, record, delay_ms)
            return True
        return record is not None and group_parts.retry(ctx, record, delay_ms) is None
    if task.state not in FINAL_STATES or task.state is State.COMPLETED or task.reason in NO_FAILURE:
        return False
    if withdrawals.is_withdrawn(ctx.txn, task):
        return False
    if part.is_error_handler:  # A handler that has started has a successor instead (`error_handlers.py`).
        is_restored = not task.fence and dependency_edges.validate_retry(ctx.txn, task, ctx.undo_cache) is None
        if is_restored:
            retry(ctx, task, 0)
        return is_restored
    ids = delegation.find_incomplete(ctx, part.id, partial(records.is_own_part, ctx.txn, workflow.id)) or []
    for id in ids:
        delegation.retry_delegate(ctx, id, delay_ms, retry)
    return bool(ids)


def _keeps_cancelled_members(ctx: ApplyContext, workflow: Workflow, part: Part) -> bool:
    """Return whether a returned workflow has continued after a tolerant group: the next step has run or is out of time.

    A cancelled member was then withdrawn on purpose, and did not stop the workflow. From ``WITHDRAWALS_FORMAT`` on,
    each member records that itself.
    """
    if ctx.state_format >= WITHDRAWALS_FORMAT:
        return False
    following = records.read_parts_from(ctx.txn, workflow.id, part.number + 1, SLICE_PARTS) if workflow.owner else []
    step = next((load(ctx, each.id) for each in following if not each.is_error_handler), None)
    if step is None or (part.id, ON_SUCCESS) in dependency_edges.read_edges_for_retry(ctx.txn, step):
        return False
    return bool(step.fence) or step.state is State.EXPIRED or step.reason == Reason.DEADLINE


def continue_for_owner(ctx: ApplyContext, work: list[Any], retry: RetryFunction) -> int:
    """Do the next slice for a retried owner, and finally make it wait for its workflow again. Return the cost."""
    action, id, cursor, position, delay_ms = work
    task = load(ctx, id)
    # A task that has been cancelled since has another state, or another position after a further retry.
    if (
        task is None
        or task.state is not State.WAITING
        or position != keys.POSITION.pack(task.ready_index, task.ready_ordinal)
    ):
        return 1
    key_limits.join_order(ctx, task)
    save(ctx, task)
    if not key_limits.has_order_turn(ctx.txn, task):
        parked_work.park(ctx, id, work)
        return 1
    workflow, progress = records.read_reported(ctx.txn, id), Progress(None)
    if workflow is not None:
        progress = advance(ctx, workflow, cursor and RetryCursor(*cursor), delay_ms, retry)
    if progress.cursor is not None:
        rest = [action, id, list(progress.cursor), position, delay_ms]
        if progress.stopping is None:
            group.queue_work(ctx, rest)
        else:
            parked_work.poll(ctx, id, rest)
        return progress.cost
    delegated = inputs.read_delegate(ctx.txn, id)
    if delegated is None:
        plans.continue_for_owner(ctx, load(ctx, id) or task)
        return progress.cost
    delegate_id, _parameter = delegated
    if workflow is None or delegate_id != workflow.last_step:  # Debouncing has replaced the last step.
        delegation.retry_delegate(ctx, delegate_id, delay_ms, retry)
    # Restarting a part can have changed the header that was loaded above.
    delegation.wait_for(ctx, load(ctx, id) or task, delegate_id)
    return progress.cost
