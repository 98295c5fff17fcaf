"""The PLAN_STORE command, which validates and stores one request of a plan (``plans.py``).

A request is validated like an ordinary submission, so that a mistake is rejected before any task exists. The response
predicts its outcomes. They can differ if another caller takes or releases a key before the tasks are created.
"""

from collections import Counter
from collections.abc import Mapping
from typing import Any, Final

from tq import limits
from tq.errors import Backpressure, InvalidState, PayloadTooLarge, QueueFull, TqError
from tq.model import cbor
from tq.model.positions import SUBMIT_ITEM_ERROR, SUBMIT_ITEM_ID
from tq.model.workflow_parts import PlanRequest, WorkflowBatch
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import PlanStore, SubmitGroups, SubmitParts
from tq.statemachine.tasks import submit
from tq.statemachine.workflows import parked_work, plan_creation, plans, submit_parts
from tq.statemachine.workflows.plans import Plan, StoredRequest
from tq.store import keys
from tq.store.tables import Table

_RETRY_AFTER_S: Final = 0.1


def store_request(ctx: ApplyContext, command: PlanStore) -> object:
    txn, batch, (id, number, exports) = ctx.txn, WorkflowBatch(*command.batch), PlanRequest(*command.request)
    plan = plans.read(txn, id) or Plan(id, batch.workflow, batch.owner, command.is_watched, command.queues, 0, {})
    is_same_upload = (plan.owner, plan.scope) == (batch.owner, command.queues)
    if is_same_upload and number == plan.stored - 1 and (saved := txn.get(Table.KEYS, keys.plan_response(id))):
        return cbor.loads(saved)
    if not is_same_upload or number != plan.stored or plan.has_last_request:
        return InvalidState(
            f"cannot continue the upload of a workflow, because it was discarded after {limits.PLAN_IDLE_MS // 60_000} "
            "idle minutes or the end of its attempt, or its requests are out of order. Submit the workflow again"
        )
    if batch.owner is None:  # The submitter's handle needs the actual ID of each part.
        exports = sorted({*exports, *(position for position, _role in batch.parts)})
    error: TqError | None
    if error := submit_parts.validate_positions(command, exports) or _check_other_plan(ctx, plan):
        return error
    items, group_items, task_counts = _preview(ctx, plan, command)
    outcomes, response = [*items, *group_items], [items, group_items] if command.groups else items
    if any(item and item[SUBMIT_ITEM_ERROR] is not None for item in outcomes):
        return response
    request = StoredRequest(command.specs, command.groups, command.parent, command.batch, exports, task_counts)
    raw = cbor.dumps(list(request))
    plan = plan._replace(task_counts=dict(Counter(plan.task_counts) + Counter(task_counts)), size=plan.size + len(raw))
    if error := _check_size(ctx, plan, len(raw)) or _check_room(ctx, plan, task_counts):
        return error
    txn.put(Table.KEYS, keys.plan_request(id, number), raw)
    txn.put(Table.KEYS, keys.plan_response(id), cbor.dumps(response))
    ctx.counts.add(keys.COUNT_PLAN_BYTES, len(raw))
    plan = plan._replace(stored=number + 1, has_last_request=batch.is_last, progress_ms=ctx.time_ms)
    for position in exports:
        item_id = submit_parts.submitted_id(command, position)
        actual_id = outcomes[position][SUBMIT_ITEM_ID] if outcomes[position] else item_id
        txn.put(Table.KEYS, keys.plan_export(id, item_id), actual_id)
        plan = plan._replace(has_aliases=plan.has_aliases or actual_id != item_id)
    plans.write(txn, plan)
    if batch.is_last and batch.owner is None:
        plan_creation.commit_submitted(ctx, plan)
    elif number == 0:
        parked_work.poll(ctx, id, plans.work_item(id), limits.PLAN_CHECK_MS)
    return response


def _preview(ctx: ApplyContext, plan: Plan, command: PlanStore) -> tuple[list[Any], list[Any], dict[str, int]]:
    def is_planned(id: bytes) -> bool:
        return plan.stored > 0 and plans.resolve(ctx.txn, plan.id, id) is not None

    specs, groups = plan_creation.resolve_aliases(ctx, plan, command.specs, command.groups)
    if (items := submit_parts.find_repeated_items(ctx, plan.workflow, SubmitParts(specs, groups=groups))) is not None:
        return items[: len(specs)], items[len(specs) :], {}
    # A group that an earlier request creates is validated as a new one, under a name that matches no other group.
    groups = [
        [id, plan.id.hex() if name is None and is_planned(id) and not _is_group(ctx, id) else name, *rest]
        for id, name, *rest in groups
    ]
    return submit.preview(ctx, SubmitGroups(specs, groups), is_planned)


def _is_group(ctx: ApplyContext, id: bytes) -> bool:
    return ctx.txn.get(Table.KEYS, keys.group(id)) is not None


def _check_other_plan(ctx: ApplyContext, plan: Plan) -> Backpressure | None:
    """Make a replay wait for the plan of an earlier run, so that it finds all of those tasks and adds none."""
    if plan.owner is not None or ctx.txn.get(Table.KEYS, keys.creating_plan(plan.workflow)) is None:
        return None
    message = "an earlier submission of this workflow is still being created. Try again"
    return Backpressure(message, retry_after=_RETRY_AFTER_S, detail={"is_creating": True})


def _check_size(ctx: ApplyContext, plan: Plan, added_bytes: int) -> TqError | None:
    if plan.size > limits.PLAN_BYTES_MAX:
        return PayloadTooLarge(
            f"the workflow is larger than {limits.PLAN_BYTES_MAX // limits.MIB:,} MiB, so none of it was submitted. "
            "Split it into several workflows, or store large arguments elsewhere and pass references to them"
        )
    if ctx.counts.value(keys.COUNT_PLAN_BYTES) + added_bytes > limits.PLANS_BYTES_MAX:
        return Backpressure(
            f"the broker is holding {limits.PLANS_BYTES_MAX // limits.MIB:,} MiB of workflows whose upload has not "
            "finished, which is its limit. Try again later",
            retry_after=1,
        )
    return None


def _check_room(ctx: ApplyContext, plan: Plan, request_counts: Mapping[str, int]) -> QueueFull | None:
    """Return an error if a queue cannot take the workflow. A returned one waits for room, one request at a time."""
    for queue, count in (request_counts if plan.owner else plan.task_counts).items():
        length, max_length = plan_creation.read_length(ctx, queue)
        if max_length is not None and count + (0 if plan.owner else length) > max_length:
            remedy = "Split the workflow" if plan.owner else "Submit a task that returns the workflow"
            return QueueFull(
                f"queue {queue!r} has no room for {count:,} tasks of this workflow ({length} of {max_length} tasks), "
                f"so none of it was submitted. {remedy}, or raise the queue's `max_length`",
                retry_after=limits.QUEUE_FULL_RETRY_AFTER_MS / 1000,
                detail={"queue": queue, "length": length, "max_length": max_length},
            )
    return None
