"""Stages the requests of a returned workflow, and activates or deletes its tasks in slices (``staging.py``)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from heapq import heapify
from typing import Any, Final

from tq.errors import RateLimited
from tq.model.enums import FINAL_STATES, EventKind, Reason, State
from tq.model.task_spec import parse_valid
from tq.model.workflow_parts import WorkflowBatch
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import SubmitParts, WorkflowsActivate
from tq.statemachine.log_formats import STAGING_FORMAT
from tq.statemachine.tasks import retention, unique_ttl
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Event, Task
from tq.statemachine.tasks.transitions import (
    PARENT_ENDED,
    emit,
    load,
    must_load,
    notify_children,
    read_spec,
    save,
    to_final,
)
from tq.statemachine.workflows import dependencies, dependency_edges, group, inputs, records, staging
from tq.statemachine.workflows.group_record import Group
from tq.statemachine.workflows.staging import Staged
from tq.store import keys
from tq.store.tables import Table

_RESEND_AFTER_S: Final = 0.1
_DISCARD_COST: Final = 4


# ---- Requests ----


def make_way(ctx: ApplyContext, batch: WorkflowBatch) -> RateLimited | None:
    """Discard the other staged workflow of a request's owner. Return an error until its deletion is complete."""
    if ctx.state_format < STAGING_FORMAT or batch.owner is None:
        return None
    txn, (id, fence) = ctx.txn, batch.owner
    owner, staged = must_load(ctx, id), staging.read(txn, id)
    if staged is not None and staged.workflow != batch.workflow:
        earlier = records.read(txn, staged.workflow)
        # Middleware that calls the function several times in one attempt may want all of the workflows to run.
        if staged.fence == fence and earlier is not None and earlier.is_submitted:
            staging.activate(ctx, id)
        else:
            staging.discard(ctx, owner)
    is_blocked = staging.has_partly_deleted_workflow(txn, owner) or staging.is_discarding(txn, batch.workflow)
    return _still_discarding_error(batch) if is_blocked else None


def make_way_after_rejection(ctx: ApplyContext, batch: WorkflowBatch) -> RateLimited | None:
    """Discard an earlier attempt's workflow that has this one's ID but other calls, which explicit task IDs allow."""
    if ctx.state_format < STAGING_FORMAT or batch.owner is None or batch.first_number:
        return None
    id, fence = batch.owner
    if (staged := staging.read(ctx.txn, id)) is None or staged.fence == fence:
        return None
    staging.discard(ctx, must_load(ctx, id))
    return _still_discarding_error(batch)


def _still_discarding_error(batch: WorkflowBatch) -> RateLimited:
    """Return an error after which every client sends its request again. With ``stopping``, it outlasts its timeout."""
    message = "the broker is still discarding the workflow of an earlier attempt. Try again"
    return RateLimited(message, retry_after=_RESEND_AFTER_S, detail={"stopping": batch.workflow.hex()})


@contextmanager
def stage_request(ctx: ApplyContext, command: SubmitParts, batch: WorkflowBatch) -> Iterator[None]:
    """Stage the tasks that the block creates, if they belong to a workflow that has not been activated."""
    # A step history records the submission, so a replay would not submit a discarded workflow again.
    if ctx.state_format < STAGING_FORMAT or batch.owner is None or command.parent is not None:
        yield
        return
    txn, (owner, fence) = ctx.txn, batch.owner
    staged = staging.read(txn, owner)
    if _uses_bounded_queue(ctx, command):  # Staged tasks would fill the queue, and no worker could make room.
        staging.activate(ctx, owner)
        staged = None
    elif staged is None and not batch.first_number and records.read(txn, batch.workflow) is None:
        staged = Staged(batch.workflow, fence)
    # While an activation is in progress, new tasks join its list, so that they cannot overtake earlier ones.
    if staged is not None or staging.read_oldest_items(txn, batch.workflow) is not None:
        ctx.staging_workflow = batch.workflow
    first_run = len(ctx.events.runs)
    yield
    items, ctx.staging_workflow, ctx.staged_items = ctx.staged_items, b"", []
    staging.add_items(ctx, batch.workflow, [item.id for item in items])
    tasks = [item for item in items if isinstance(item, Task)]
    for task in tasks:  # Between the CREATED events, these could not be merged.
        if task.reason == Reason.STAGED and not task.flags & t.HAS_PARENTS:
            emit(ctx, EventKind.WAITING, task, 0)
    ctx.events.merge_runs(first_run)
    # A first request that was rejected has left no record.
    if staged is not None and records.read(txn, batch.workflow) and not staging.is_discarding(txn, batch.workflow):
        staging.write(txn, owner, Staged(batch.workflow, fence, staged.task_count + len(tasks)))


def _uses_bounded_queue(ctx: ApplyContext, command: SubmitParts) -> bool:
    bounded, specs = ctx.queue_settings.length_limits, command.specs
    return bool(bounded) and any(
        ctx.queues.numbers.get(ctx.manifests.preview_parsed(spec, specs[position]).queue) in bounded
        for position, spec in parse_valid(specs).items()
    )


def activate_workflows(ctx: ApplyContext, command: WorkflowsActivate) -> None:
    for id in command.ids:
        if (workflow := records.read(ctx.txn, id)) is not None and staging.is_staged(ctx.txn, workflow):
            staging.activate(ctx, workflow.owner)


# ---- Queued work ----


def activate_slice(ctx: ApplyContext, work: list[Any]) -> int:
    """Activate the oldest row of staged tasks, and queue the rest. Return the cost."""
    _action, workflow_id, *_ = work
    if (row := staging.read_oldest_items(ctx.txn, workflow_id)) is None:
        return 1
    key, raw = row
    ids, done_count, first_run = staging.unpack_items(raw), 0, len(ctx.events.runs)
    for id in ids:
        if ctx.is_read_budget_spent:
            break
        if (task := load(ctx, id)) is not None and task.reason == Reason.STAGED:
            dependencies.activate(ctx, task)
        done_count += 1
    ctx.events.merge_runs(first_run)
    staging.write_items(ctx.txn, key, ids[done_count:])
    group.queue_work(ctx, work)
    return len(ids)


def discard_slice(ctx: ApplyContext, work: list[Any], budget: int) -> int:
    """Delete the newest row of staged items, last first, so that each has no dependents left. Return the cost.

    The record goes in a slice of its own, by when the notifications about the deleted IDs have been delivered.
    """
    _action, workflow_id, *_ = work
    row = staging.read_newest_items(ctx.txn, workflow_id)
    if row is None and records.delete_discarded(ctx, workflow_id):
        ctx.txn.delete(Table.KEYS, keys.discarding(workflow_id))
        return 1
    group.queue_work(ctx, work)
    if row is None:
        return budget
    key, raw = row
    ids = staging.unpack_items(raw)
    cost = _DISCARD_COST * len(ids)
    while ids and not ctx.is_read_budget_spent:
        item = load(ctx, ids[-1]) or group.load(ctx, ids[-1])
        if isinstance(item, Task):
            _discard_task(ctx, item, workflow_id)
        elif item is not None:
            cost += (removed_count := _remove_members(ctx, item))
            if removed_count == staging.ROW_ITEMS_MAX or cost > budget + _DISCARD_COST * staging.ROW_ITEMS_MAX:
                break
            _discard_group(ctx, item, workflow_id)
        ids.pop()
    staging.write_items(ctx.txn, key, ids)
    return cost


def _discard_task(ctx: ApplyContext, task: Task, workflow_id: bytes) -> None:
    """Delete a task without a trace. One that can run, has run, or is still needed only leaves the workflow."""
    _leave_group(ctx, task)
    is_needed = bool(task.flags & t.HAS_CHILDREN) and _is_needed(ctx, task)
    if task.reason == Reason.STAGED:
        to_final(ctx, task, Event.CANCEL, State.CANCELLED, Reason.DISCARDED, has_verdict=True)
    if is_needed or task.fence or task.state not in FINAL_STATES or task.state is State.COMPLETED:
        records.disown(ctx.txn, workflow_id, task.id)
        save(ctx, task)
        return
    spec = read_spec(ctx, task.id)
    if spec.idempotency_key is not None:
        ctx.txn.delete(Table.KEYS, keys.idempotency(spec.idempotency_key))
    if spec.unique is not None and spec.unique_ms is not None:
        unique_ttl.release(ctx, spec.unique[0], task.id)
    retention.purge_task(ctx, task, has_tombstone=False)


def _discard_group(ctx: ApplyContext, record: Group, workflow_id: bytes) -> None:
    """Delete a group without members. One to which something still refers ends as an ordinary cancelled group."""
    _leave_group(ctx, record)
    if record.mirrors or record.pending_retries or (record.has_children and _is_needed(ctx, record)):
        records.disown(ctx.txn, workflow_id, record.id)
        group.cancel(ctx, record, 0)
        return
    group.clear_timer(ctx, record)
    record.state = State.CANCELLED
    if record.has_children:  # This deletes the rows that its dependents have left.
        notify_children(ctx, record, PARENT_ENDED)
    if record.is_dirty:
        ctx.dirty_groups.remove(record.id)
        heapify(ctx.dirty_groups)
    del ctx.groups[record.id]
    records.release(ctx, record)
    ctx.counts.add(keys.COUNT_GROUPS, -1)
    ctx.txn.delete(Table.KEYS, keys.group(record.id))
    group.emit(ctx, EventKind.GROUP_PURGED, record)


def _is_needed(ctx: ApplyContext, item: Task | Group) -> bool:
    return dependency_edges.is_awaited(ctx.txn, item.id) or inputs.find_consumer(ctx.txn, item.id) is not None


def _remove_members(ctx: ApplyContext, record: Group) -> int:
    """Remove some of a group's placeholders, and of the members that its workflow has not created. Return how many."""
    rows = group.read_members(ctx.txn, record.id, b"", staging.ROW_ITEMS_MAX)
    for row in rows:
        item = None if row.is_alias else load(ctx, row.id) or group.load(ctx, row.id)
        if item is not None and item.member is not None and item.member.group == record.id:
            _leave_group(ctx, item)
            if isinstance(item, Task):
                save(ctx, item)
        else:
            group.delete_placeholder(ctx, record, row.position)
    return len(rows)


def _leave_group(ctx: ApplyContext, item: Task | Group) -> None:
    if (member := item.member) is not None:
        outer = group.must_load(ctx, member.group)
        outer.counts[member.counted_as] -= 1
        outer.member_rows -= 1
        outer.is_abandoned = True  # It must not complete when its last member has left.
        group.mark_dirty(ctx, outer)
        ctx.txn.delete(Table.KEYS, keys.members(outer.id) + member.position)
        item.member = None
        if isinstance(item, Task):
            item.flags &= ~t.IN_GROUP
