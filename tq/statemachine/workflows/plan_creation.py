"""Commits a plan (``plans.py``), creates its tasks through the ordinary submission code, and deletes abandoned plans.

The task that has returned a plan waits during the creation, with no dependency yet, and then delegates to the last
step. Cancelling that task stops the creation, and retrying it continues where it stopped.

The upload has validated every request, so a rejection here means that another caller has taken an ID or key since, or
that a dependency is gone. It fails the submission, and cancels the parts that exist.
"""

from collections.abc import Mapping
from typing import Any, Final

from tq import limits
from tq.auth.permissions import QueueScope
from tq.errors import Conflict, InvalidState, NotDone, TqError, from_wire, to_wire
from tq.model import cbor
from tq.model.enums import Reason, State
from tq.model.positions import SUBMIT_ITEM_ERROR, SUBMIT_ITEM_ID
from tq.model.task_spec import encode_with, options_of, parse_valid
from tq.model.workflow_parts import WorkflowBatch
from tq.statemachine import stored_text
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts import history
from tq.statemachine.commands import SubmitParts
from tq.statemachine.stored_text import BrokerError
from tq.statemachine.tasks import cancel
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.submitted_dependencies import with_resolved_parents
from tq.statemachine.tasks.task import Event, Task
from tq.statemachine.tasks.transitions import load, must_load, save, to_final
from tq.statemachine.views import queries
from tq.statemachine.workflows import cancel_request, delegation, group, parked_work, plans, records, submit_parts
from tq.statemachine.workflows.dependencies import resume
from tq.statemachine.workflows.plans import Plan, StoredRequest
from tq.statemachine.workflows.records import Cancellation, Workflow
from tq.statemachine.workflows.submit_parts import submitted_id
from tq.store import keys
from tq.store.tables import Table

ROOM_POLL_MS_MIN: Final = 250
ROOM_POLL_MS_MAX: Final = 30_000
BLOCKED_MS_MAX: Final = 60_000
"""How long a plan waits for a queue that only waiting tasks fill. They may be waiting for the plan itself."""


# ---- Commits ----


def commit_submitted(ctx: ApplyContext, plan: Plan) -> None:
    """Commit a plan that no task has returned."""
    if (workflow := records.read(ctx.txn, plan.workflow)) is not None and not workflow.is_submitted:
        records.write(ctx.txn, workflow._replace(cancellation=Cancellation.NONE))  # A retried task continues it.
    ctx.txn.put(Table.KEYS, keys.creating_plan(plan.workflow), plan.id)
    _commit(ctx, plan)
    group.queue_work(ctx, plans.work_item(plan.id))


def find_returned(ctx: ApplyContext, task: Task, id: bytes) -> Plan | None:
    """Return the plan ``id`` if the task's current attempt has uploaded all of it."""
    plan = plans.read(ctx.txn, id)
    return plan if plan is not None and plan.has_last_request and plan.owner == [task.id, task.fence] else None


def commit_returned(ctx: ApplyContext, task: Task, plan: Plan, parameter: str) -> BrokerError | None:
    """End a task's run, and make it wait for the workflow of ``plan``. Return the error if it must fail instead."""
    txn, earlier = ctx.txn, plans.read_committed(ctx.txn, task)
    if earlier is not None:  # The retry of a task that had a cleanup replays its function.
        plans.delete(ctx, plan)
    elif any(each.part_count and each.id != plan.workflow for each in records.list_returned(txn, task)):
        plans.delete(ctx, plan)
        return BrokerError("InvalidState", stored_text.WORKFLOW_ALREADY_STARTED())
    delegation.begin(ctx, task)
    plan = earlier or _adopt(ctx, task, plan._replace(parameter=parameter))
    txn.put(Table.KEYS, keys.reported_workflow(task.id), plan.workflow)
    task.ready_index, task.ready_ordinal = ctx.next_position()  # The new position ends the task's earlier waits.
    task.waits_left = 0
    save(ctx, task)
    if earlier is None:
        plans.continue_for_owner(ctx, task)
    else:
        delegation.queue_restart(ctx, task, 0)
    return None


def _adopt(ctx: ApplyContext, task: Task, plan: Plan) -> Plan:
    """Commit a returned plan. Its workflow gets a record at once, so that a cancellation of the task reaches it."""
    workflow = records.read(ctx.txn, plan.workflow)
    if workflow is None or workflow.owner != task.id:
        # Several tasks can return one call that has an explicit ID.
        id = plan.workflow if workflow is None else plan.id
        workflow = Workflow(id, task.id, task.started_ms, last_step=id)
        records.add_returned(ctx, workflow)
    records.write(ctx.txn, workflow._replace(cancellation=Cancellation.NONE))
    ctx.txn.put(Table.KEYS, keys.committed_plan(task.id), plan.id)
    task.flags |= t.HAS_CHILDREN
    return _commit(ctx, plan._replace(workflow=workflow.id))


def _commit(ctx: ApplyContext, plan: Plan) -> Plan:
    ctx.counts.add(keys.COUNT_PLAN_BYTES, -plan.size)
    parked_work.cancel(ctx, plan.id)
    plans.write(ctx.txn, plan := plan._replace(is_committed=True, progress_ms=ctx.time_ms))
    return plan


# ---- Slices ----


def run_slice(ctx: ApplyContext, work: list[Any]) -> int:
    """Do whatever a plan needs next, and return the cost. A plan can have outdated or repeated work items."""
    _action, id, position, *_ = work
    plan = plans.read(ctx.txn, id)
    if plan is None or (plan.owner and plan.is_committed and plan.created == plan.stored and not position):
        return max(1, plans.delete_rows(ctx, id))
    if plan.is_committed and plan.owner:
        task = load(ctx, plan.owner[0])
        # A task that has been cancelled since has another state, or another position after a retry.
        is_waiting = task is not None and task.state is State.WAITING and not task.reason
        return (
            _advance_returned(ctx, task, plan, work)
            if task and is_waiting and position == plans.position_of(task)
            else 1
        )
    if plan.is_creating:
        return _advance_submitted(ctx, plan)
    if _is_abandoned(ctx, plan):
        plans.delete(ctx, plan)
    else:
        is_watched = plan.is_watched and plan.owner is not None
        wait_ms = limits.PLAN_CHECK_MS if is_watched else plan.progress_ms + limits.PLAN_IDLE_MS - ctx.time_ms
        parked_work.poll(ctx, id, work, wait_ms)
    return 1


def _is_abandoned(ctx: ApplyContext, plan: Plan) -> bool:
    """Return whether no submitter can still commit a plan, or read the outcome of one that has been created."""
    if plan.owner is None or not plan.is_watched:
        return ctx.time_ms >= plan.progress_ms + limits.PLAN_IDLE_MS
    return submit_parts.validate_owner(ctx, plan.owner) is not None


def _advance_submitted(ctx: ApplyContext, plan: Plan) -> int:
    plan, cost, error = _create_next(ctx, plan, _read_next(ctx, plan))
    if error is not None:
        plan = plan._replace(error=stored_text.store_error(to_wire(error), ctx.state_format))
        workflow = records.read(ctx.txn, plan.workflow)
        if workflow is not None and not workflow.is_submitted and not workflow.cancellation:
            cancel_request.queue(ctx, workflow, cancel_request.CancelRequest(limits.CANCEL_GRACE_MS_DEFAULT))
    plans.write(ctx.txn, plan)
    if plan.is_creating:
        group.queue_work(ctx, plans.work_item(plan.id))
    else:
        ctx.txn.delete(Table.KEYS, keys.creating_plan(plan.workflow))
        parked_work.poll(ctx, plan.id, plans.work_item(plan.id), limits.PLAN_IDLE_MS)
    return cost


def _advance_returned(ctx: ApplyContext, task: Task, plan: Plan, work: list[Any]) -> int:
    cost, error = 1, None if plan.error is None else from_wire(stored_text.load_error(plan.error))
    if plan.is_creating:
        # A request can be large, so it is not read again while its queue is full.
        request = (
            None if plan.awaited_room and _must_wait(ctx, task, plan, plan.awaited_room) else _read_next(ctx, plan)
        )
        if request is None or _must_wait(ctx, task, plan, request.task_counts):
            plans.write(ctx.txn, plan if request is None else plan._replace(awaited_room=request.task_counts))
            wait_ms = min(max(ROOM_POLL_MS_MIN, (ctx.time_ms - plan.progress_ms) // 4), ROOM_POLL_MS_MAX)
            parked_work.poll(ctx, plan.id, work, wait_ms)
            return cost
        # The function made its calls while the task was running, and so did not hold a key that lasts until its start.
        own_key = keys.unique(task.unique_hash, task.id)
        had_key = not task.flags & t.UNIQUE_RUNNING and ctx.txn.delete(Table.KEYS, own_key)
        plan, cost, error = _create_next(ctx, plan, request)
        if had_key:
            ctx.txn.put(Table.KEYS, own_key, b"")
        plans.write(ctx.txn, plan)
        task = must_load(ctx, task.id)  # A new task can have changed the header, for example by depending on it.
    if error is not None:
        message, _detail = stored_text.split_detail(error.detail)
        assert message is not None
        _fail(ctx, task, plan, BrokerError(type(error).__name__, message))
    elif plan.is_creating:
        group.queue_work(ctx, work)
    else:
        plans.delete_rows(ctx, plan.id)
        workflow = records.read(ctx.txn, plan.workflow)
        last_step = plan.workflow if workflow is None else workflow.last_step
        if (problem := delegation.validate(ctx, task, last_step)) is None:
            delegation.attach(ctx, task, last_step, plan.parameter)
        else:
            _fail(ctx, task, plan, problem)
    return cost


def _fail(ctx: ApplyContext, task: Task, plan: Plan, error: BrokerError) -> None:
    """Count the attempt that has returned the plan as failed. Only while no task exists may it run again."""
    task.attempt += 1
    history.fail_latest(ctx.txn, task, error.to_stored(ctx.state_format))
    if plan.created:
        cancel.cancel_at_deadline(ctx, task)
        to_final(ctx, task, Event.FAIL, State.DEAD, Reason.PERMANENT)
        return
    ctx.txn.delete(Table.KEYS, keys.reported_workflow(task.id))
    plans.delete_committed(ctx, task)
    if task.attempt < task.attempts_max:
        resume(ctx, task)
    else:
        to_final(ctx, task, Event.FAIL, State.DEAD, Reason.ATTEMPTS)


# ---- Room in a queue ----


def read_length(ctx: ApplyContext, queue: str) -> tuple[int, int | None]:
    """Return a queue's length and its maximum, or ``(0, None)`` if it has no maximum."""
    limit = ctx.queue_settings.length_limits.get(ctx.queues.numbers.get(queue, -1))
    return (0, None) if limit is None else (sum(map(ctx.counts.value, limit[1])), limit[0])


def _must_wait(ctx: ApplyContext, task: Task, plan: Plan, task_counts: Mapping[str, int]) -> bool:
    for queue, count in task_counts.items():
        length, max_length = read_length(ctx, queue)
        if max_length is None or length - (ctx.queues.numbers[queue] == task.queue) + count <= max_length:
            continue
        waiting_keys = [keys.count_state(ctx.queues.numbers[queue], State.WAITING, band) for band in range(3)]
        will_drain = length > sum(map(ctx.counts.value, waiting_keys))
        if will_drain or ctx.time_ms < plan.progress_ms + BLOCKED_MS_MAX:
            return True
    return False


# ---- One request ----


def _read_next(ctx: ApplyContext, plan: Plan) -> StoredRequest:
    raw = ctx.txn.get(Table.KEYS, keys.plan_request(plan.id, plan.created))
    assert raw is not None
    ctx.read_bytes += len(raw)
    return StoredRequest(*cbor.loads(raw))


def resolve_aliases(
    ctx: ApplyContext, plan: Plan, specs: list[bytes], groups: list[Any]
) -> tuple[list[bytes], list[Any]]:
    """Redirect a request's references to the items of earlier requests that are duplicates of existing ones."""
    if not plan.has_aliases:
        return specs, groups
    specs = list(specs)
    for position, spec in parse_valid(specs).items():
        targets = {id: plans.resolve(ctx.txn, plan.id, id) or id for id, _condition in spec.depends_on}
        if any(id != actual_id for id, actual_id in targets.items()):
            specs[position] = encode_with(with_resolved_parents(spec, targets), options_of(specs[position]))
    return specs, [
        [(name is None and plans.resolve(ctx.txn, plan.id, id)) or id, name, *rest] for id, name, *rest in groups
    ]


def _create_next(ctx: ApplyContext, plan: Plan, request: StoredRequest) -> tuple[Plan, int, TqError | None]:
    """Create the tasks of the plan's next request. Return the plan, which the caller saves, the cost and any error."""
    txn, cost = ctx.txn, len(request.specs) + len(request.groups)
    workflow = records.read(txn, plan.workflow)
    if workflow is not None and workflow.cancellation and not workflow.is_submitted:
        return plan, 1, stored_text.PLAN_CANCELLED().to_error(InvalidState)
    specs, groups = resolve_aliases(ctx, plan, request.specs, request.groups)
    batch = WorkflowBatch(*request.batch)._replace(workflow=plan.workflow)
    command = SubmitParts(specs, True, [], groups, None, request.parent, list(batch))
    if plan.scope and not _is_accessible(ctx, QueueScope(tuple(plan.scope)), command):
        return plan, cost, stored_text.PLAN_REJECTED(code=Conflict.code).to_error(Conflict)
    with ctx.ignoring_queue_lengths():
        response: Any = submit_parts.create(ctx, command)
    if isinstance(response, TqError):
        return plan, cost, _to_stored_error(response)
    items = [*response[0], *response[1]] if groups else response
    if errors := [from_wire(item[SUBMIT_ITEM_ERROR]) for item in items if item and item[SUBMIT_ITEM_ERROR]]:
        return plan, cost, _to_stored_error(min(errors, key=lambda error: isinstance(error, NotDone)))
    for position in request.exports:
        id = submitted_id(request, position)
        actual_id = items[position][SUBMIT_ITEM_ID] if items[position] else id
        if actual_id != plans.resolve(txn, plan.id, id):
            txn.put(Table.KEYS, keys.plan_export(plan.id, id), actual_id)
            txn.put(Table.KEYS, keys.plan_correction(plan.id, id), actual_id)
            plan = plan._replace(has_aliases=True)
    txn.delete(Table.KEYS, keys.plan_request(plan.id, plan.created))
    return plan._replace(created=plan.created + 1, progress_ms=ctx.time_ms, awaited_room=None), max(1, cost), None


def _to_stored_error(error: TqError) -> TqError:
    """Return an error of the same class whose text may become part of the state (``stored_text.py``)."""
    cause, _detail = stored_text.split_detail(error.detail)
    message = stored_text.PLAN_REJECTED(code=error.code) if cause is None else stored_text.PLAN_REJECTED_BECAUSE(cause)
    return message.to_error(type(error))


def _is_accessible(ctx: ApplyContext, scope: QueueScope, command: SubmitParts) -> bool:
    """Repeat the leader's check of a restricted API key, because tasks and manifests can have changed since."""
    ids = [id for id, *_ in command.groups]
    for position, submitted in parse_valid(command.specs).items():
        spec = ctx.manifests.preview_parsed(submitted, command.specs[position])
        if spec.queue not in scope:
            return False
        holder = queries.unique_holder(ctx.txn, spec, ctx.time_ms)
        ids += [holder or spec.id, *(parent for parent, _condition in spec.depends_on)]
    return not any(scope.find_hidden(queries.queues_of(ctx.txn, id) or ()) for id in dict.fromkeys(ids))
