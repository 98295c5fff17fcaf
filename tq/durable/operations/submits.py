"""Submissions from a durable task, which a replay must not duplicate.

Once a task has a step history, the IDs of the tasks it submits are derived from the call. A replay that does not know
whether the call succeeded submits again, and the brokers deduplicate it. Before the first step, tq cannot know whether
the task is durable. Such a submission gets random IDs, which the first step stores.

A submission to an outbox can still be rolled back, so the history never proves that it took effect. Every replay writes
the row again with the same IDs.

Throughout this module, ``by`` is the running task whose group the workflow joins, and ``is_recorded`` means that an
earlier run has recorded the call.
"""

import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NoReturn

import attrs
lazy import anyio

from tq import limits
from tq.attempt.own_group import AttemptRef
from tq.attempt.programming_errors import misplaced_call_error
from tq.calls import duplicates
from tq.calls.definition import TaskCall
from tq.calls.effects import Effect, Effects, arun_effects, client_call, run_effects
from tq.calls.gates import gate_of
from tq.calls.interfaces import AppInterface
from tq.calls.nodes import GroupNode, NodeTask, Role, TaskNode, check_nested_policies
from tq.calls.options import Undo
from tq.calls.submit import DuplicateCheck, submit_nodes
from tq.client.ids import TaskId, to_bytes, to_text
from tq.client.inheritance import is_cleaning_up
from tq.client.models import Submitted
from tq.client.operations.duplicates import credit_own, credit_resent
from tq.client.operations.outbox import (
    all_or_nothing,
    call_and_await_writes,
    current_outbox,
    without_transaction_advice,
)
from tq.client.specs import After, TaskSpec
from tq.client.sync_client import Client
from tq.durable.context import CURRENT, DurableContext, context_outside_step
from tq.durable.operations import joins
from tq.durable.operations.effects import despite_cancellation, yield_to_loop
from tq.durable.operations.fingerprints import Fingerprint, Fingerprinter, fingerprint_nodes, history_keys
from tq.durable.operations.forgotten_work import check_forgotten
from tq.durable.operations.interfaces import AnyWorkflow, HandleInterface, WorkflowInterface
from tq.durable.operations.keys import digest, submit_key
from tq.durable.operations.operation import DurableOperation
from tq.durable.operations.pauses import pause_at
from tq.durable.operations.submit_records import as_parent, note_submission, pack_duplicates, read_outcomes
from tq.durable.operations.undo import check_undo
from tq.durable.operations.waits import retry_during_outages
from tq.durable.replay.branches import is_cancellation
from tq.durable.replay.call_sites import current_site
from tq.errors import BatchRefused, Conflict, InvalidRequest, NotFound, TqError
from tq.model import step_record
from tq.model.child_ids import derive_child_id
from tq.model.enums import PART_PAYLOAD
from tq.util.event_loop import current_loop_library, current_loop_task
from tq.util.running_task import is_logging_unrecorded, unrecorded_clock
from tq.verdicts import Stopped

CONFIRM_TIMEOUT_S: Final = 1.0
"""How long a cancellation may be delayed to find out whether the cancelled call has created a promise."""


def create_operation(
    context: DurableContext, name: str, fingerprint: Fingerprint, hint: Any = None
) -> DurableOperation:
    """Return the durable operation of a submission or a sent signal. ``hint`` is the type of its result."""
    keys = history_keys(context.ensure_step_log(), fingerprint)
    operation = DurableOperation(context, name, keys.key, hint)
    operation.has_effect = True
    operation.second_key, operation.old_keys = keys.number_fallbacks(operation.step_log, operation.key)
    if keys.sorted is not None:
        operation.apply_sorted_keys(keys.sorted)
    return operation


def store_start(operation: DurableOperation) -> Effects[None]:
    """Store the start of a submission and all earlier records. Raises if the run has been stopped meanwhile."""
    operation.step_log.record_children()
    operation.record_starting()
    yield Effect(partial(_flush_blocking, operation), operation.step_log.writer.aflush)
    operation.step_log.check_open()


def _flush_blocking(operation: DurableOperation) -> None:
    """Flush the history, unless the caller blocks the event loop that would have to deliver the response."""
    step_log, library = operation.step_log, current_loop_library()
    if library == "trio" and step_log.history.is_strict:
        error = misplaced_call_error(
            f"cannot submit {operation.name} with a blocking method in a task that runs on trio, because the "
            "worker could not record it first. Await the method's async form, such as `asubmit()` or `asend()`."
        )
        _pause(operation, error)
    is_simulated = library is not None and operation.context.side_state.virtual_sleep is not None
    if library != "trio" and not is_simulated:
        step_log.writer.flush()


# ---- Workflows ---------------------------------------------------------------------------------------


def submit[H: HandleInterface](workflow: WorkflowInterface[H], by: AttemptRef | None = None) -> H:
    """Submit a workflow and return its handle."""
    with workflow.app._submission_scope():
        return run_effects(_submit_workflow(workflow, by))


async def asubmit[H: HandleInterface](workflow: WorkflowInterface[H], by: AttemptRef | None = None) -> H:
    """Submit a workflow from a coroutine. See ``submit``."""
    with workflow.app._submission_scope():
        return await arun_effects(_submit_workflow(workflow, by))


def _submit_workflow[H: HandleInterface](workflow: WorkflowInterface[H], by: AttemptRef | None) -> Effects[H]:
    """Submit a workflow and return its handle. A replay of the calling task does not repeat the submission.

    There are three cases:

    - The caller is outside a task, or inside a step. Nothing is recorded, because a replay does not run that code.
    - The calling task has no step history yet, but may still call a step later. The submission is noted in memory (its
      name, a hash that identifies it, and its IDs), and the first step stores that note.
    - The calling task has a step history, or the workflow has a compensation. The submission is recorded in the
      history, so that a replay gets the same handle back.
    """
    nodes = workflow.nodes  # This counts as the workflow's use, which excuses its alternatives.
    check_forgotten()
    context = context_outside_step()
    if context is None:
        if (running := CURRENT.get(None)) is not None:
            _check_no_undo_in_step(running, workflow)
            if is_logging_unrecorded() and (step_log := running.step_log) is not None:
                # Before 0.9.0, the history recorded a log handler's submission for one of tq's own lines.
                step_log.look_up(fingerprint_nodes(workflow.nodes, submit_key).encoded)
                if step_log.is_dry_run:
                    return workflow.handle_for([Submitted(bytes(limits.ID_BYTES), "", None) for _ in workflow.nodes])
        return workflow.handle_for((yield from _send_new_workflow(workflow, workflow.new_ids(), by)))
    if context.step_log is None and not any(map(_get_undo, nodes)):
        ids = workflow.new_ids()
        fingerprint = fingerprint_nodes(workflow.nodes, submit_key)
        outcomes = yield from _send_new_workflow(workflow, ids, by)
        members = [Submitted(id) for id in _random_member_ids(workflow, ids)]
        note_submission(context, (workflow.name, fingerprint, _handle_outcomes(workflow, outcomes) + members))
        return workflow.handle_for(outcomes)
    return (yield from _submit_durably(context, workflow, by))


def submit_to_await[H: HandleInterface](context: DurableContext, workflow: WorkflowInterface[H]) -> Effects[H]:
    """Submit a workflow that the durable task is about to wait for, or join its child, and return the handle.

    During a broker outage, the request is repeated until a broker responds.
    """
    check_no_outbox(workflow)
    with without_transaction_advice():
        return (yield from _submit_durably(context, workflow, by=None, is_awaited=True))


def _submit_durably[H: HandleInterface](
    context: DurableContext, workflow: WorkflowInterface[H], by: AttemptRef | None, *, is_awaited: bool = False
) -> Effects[H]:
    """Submit a workflow from a task that has a step history, or replay the recorded handle or error.

    With ``is_awaited``, the task waits for the workflow next, so the request is repeated until a broker responds.
    """
    operation = create_operation(context, workflow.name, fingerprint_nodes(workflow.nodes, submit_key))
    step_log = operation.step_log
    left = joins.take(context, workflow) if is_awaited else None
    if left is not None and joins.is_new(operation, is_step=False):
        if not (is_recorded := (yield from operation.begin(is_step=False))):
            _record_outcomes(operation, [Submitted(to_bytes("id", left.id))])
            yield from operation.deliver()
            return left
    else:
        is_recorded = yield from begin_submission(operation, workflow, is_step=False)
    if operation.is_passed_over:
        return restore_handle(operation, workflow)
    # A successful submission records only IDs, so an outcome is an error, which `replay` raises.
    if operation.has_outcome:
        return operation.replay()  # type: ignore[no-any-return]
    if (children := step_log.children) is not None:
        # The cleanup must cancel a returned workflow too, even if the task stops before it reports the delegation.
        if not is_awaited and workflow.nodes is not context.side_state.returned_nodes:
            children.note_submitted(_owned_parts(operation, workflow))
        elif not is_recorded:
            children.record(_owned_parts(operation, workflow))
    if is_recorded and (current_outbox() is None or step_log.is_dry_run):
        return left if left is not None and joins.has_joined(operation, left) else restore_handle(operation, workflow)
    if current_outbox() is not None:
        write = _write_to_outbox(operation, workflow, by, is_recorded=is_recorded)
        if is_recorded:
            with unrecorded_clock():
                return (yield from write)
        return (yield from perform_submission(operation, write))
    send = partial(submit_and_record, operation, workflow, by)
    request = retry_during_outages(step_log, send) if is_awaited else send()
    return (yield from perform_submission(operation, request))


def _write_to_outbox[H: HandleInterface](
    operation: DurableOperation, workflow: WorkflowInterface[H], by: AttemptRef | None, *, is_recorded: bool
) -> Effects[H]:
    """Write a workflow to the transactional outbox, a table in the application's database, and return its handle."""
    ids = _stored_ids(operation, workflow) if is_recorded else _derive_ids(operation, workflow)
    yield from store_start(operation)
    outcomes = yield as_parent(operation.context, _send_workflow(workflow, ids, by))
    # A call without a record counts as new, and waits until the whole history is replayed. Record this call, so that a
    # replay does not wait here.
    if not is_recorded:
        _record_outcomes(operation, _handle_outcomes(workflow, outcomes))
    return workflow.handle_for(outcomes)


def begin_submission(operation: DurableOperation, workflow: AnyWorkflow, *, is_step: bool) -> Effects[bool]:
    """Prepare a durable task's submission of a workflow, and return whether an earlier run has already submitted it.

    This looks the submission up in the step history, and records the compensations of the workflow's tasks. With
    ``is_step``, the next step records this submission as the step before it.

    An earlier run may have recorded the compensations and then crashed before it recorded the submission. The
    submission then counts as new, and ``begin`` makes it wait until all records are replayed. The compensations'
    records are therefore marked as replayed first (``look_up``), or that wait would never end.
    """
    # A match by a fallback key changes the operation's key, from which the keys of the compensations are derived.
    operation.match(is_step=is_step)
    for index, node in enumerate(workflow.nodes):
        if (undo := _get_undo(node)) is not None:
            operation.step_log.is_in_prelude = False
            operation.declare_undo(undo)
            operation.step_log.look_up(_undo_key(operation, index))
    if operation.step_log.is_dry_run:
        _show_arguments(operation, [node.call for node in workflow.nodes if isinstance(node, TaskNode)])
    is_recorded = yield from operation.begin(is_step=is_step)
    if not is_recorded:
        try:
            check_nested_policies(workflow.nodes)
        except InvalidRequest as error:
            _pause(operation, error)
    operation.step_log.waits.child_origins.add(_child_seed(operation), len(workflow.nodes))
    _record_undos(operation, workflow, is_recorded=is_recorded)
    return is_recorded


def _pause(operation: DurableOperation, rejection: TqError) -> NoReturn:
    """Pause the task until a deploy or an operator removes the cause. A failure would undo its completed steps."""
    pause_at(operation.step_log, operation.name, rejection, site=current_site())
    raise Stopped from rejection


def _show_arguments(operation: DurableOperation, calls: list[TaskCall]) -> None:
    """Set the arguments that a dry run prints if the submission is held. Several calls appear as one list."""
    if len(calls) == 1:
        operation.arguments = (calls[0].args, dict(calls[0].kwargs))
    else:
        operation.arguments = (([call.bind()[0] for call in calls],), {})


def perform_submission[T](operation: DurableOperation, effects: Effects[T]) -> Effects[T]:
    """Run ``effects``, which sends a new submission, and return its result. The task is not suspended in the meantime.

    The result is delivered in the recorded order, as in a replay. Only a checked history also records an error of the
    submission.
    """

    def work() -> Effects[T]:
        with operation.step_log.waits.working():
            return (yield from effects)

    if operation.step_log.is_checked:
        return (yield from operation.perform(work()))
    value = yield from work()
    yield from operation.deliver()
    return value


def check_no_outbox(workflow: AnyWorkflow) -> None:
    """Raise ``InvalidState`` inside an outbox, where a wait never ends: ``workflow`` starts only after the commit."""
    if current_outbox() is not None:
        raise misplaced_call_error(
            f"cannot submit {workflow.name} and wait for it inside a transaction with an outbox, "
            "because it starts only after the commit. Call submit() here, "
            "and wait for the handle after the relay has delivered the task."
        )


def _send_new_workflow(workflow: AnyWorkflow, new_ids: list[str], by: AttemptRef | None) -> Effects[list[Submitted]]:
    check_nested_policies(workflow.nodes)
    outcomes = yield _send_workflow(workflow, new_ids, by)
    return [
        item if item.outcome == "created" or node.explicit_id else credit_resent(item, to_bytes("id", id))
        for node, id, item in zip(workflow.nodes, new_ids, outcomes, strict=True)
    ]


def _send_workflow(
    workflow: AnyWorkflow, ids: list[str], by: AttemptRef | None, is_duplicate: DuplicateCheck | None = None
) -> Effect[Any]:
    """Return the effect that submits a workflow and results in each node's outcome. See ``submit_nodes``.

    A large workflow takes several requests, and ``all_or_nothing`` ensures that an outbox gets all of them or none.
    """

    def send() -> Any:
        with all_or_nothing():
            return run_effects(submit_nodes(workflow.app, workflow.nodes, ids, by, is_duplicate=is_duplicate))

    async def asend() -> Any:
        with all_or_nothing():
            return await arun_effects(submit_nodes(workflow.app, workflow.nodes, ids, by, is_duplicate=is_duplicate))

    return Effect(send, partial(call_and_await_writes, asend))


def submit_and_record[H: HandleInterface](
    operation: DurableOperation,
    workflow: WorkflowInterface[H],
    by: AttemptRef | None = None,
    timeout_ms: int | None = None,
    *,
    is_awaited: bool = False,
) -> Effects[H]:
    """Submit a workflow from a durable task, record its task IDs in the step history, and return its handle.

    With ``is_awaited``, the record also starts a wait for the workflow, which times out after ``timeout_ms``.
    """
    ids = _derive_ids(operation, workflow)
    is_returned = workflow.nodes is operation.context.side_state.returned_nodes

    def record(outcomes: list[Submitted]) -> None:
        if is_returned:
            return  # The workflow has not started, and will not unless this attempt's report commits it.
        if is_awaited:  # A wait needs only the ID that it waits for.
            awaited = [outcomes[workflow.last].raw_id]
            operation.append(step_record.encode_tasks(operation.key, workflow.name, awaited, timeout_ms, is_open=True))
        else:
            for index in _handle_indexes(workflow):
                outcomes[index] = credit_own(outcomes[index], to_bytes("id", _derive_id(operation, index)))
            _record_outcomes(operation, _handle_outcomes(workflow, outcomes))

    if is_returned:
        operation.needs_start_record = False  # The workflow starts only with the attempt's report.
    may_merge = len(ids) == 1 and by is None and not is_returned and not _is_owned_promise(workflow)
    if may_merge and (accepted := (yield from submit_merged(operation, workflow, ids))) is not None:
        record(outcomes := [accepted])
        return workflow.handle_for(outcomes)
    yield from store_start(operation)
    # If the broker reports a conflict, `_was_submitted_before` decides whether an earlier run caused it.
    send = _send_workflow(workflow, ids, by, partial(_was_submitted_before, workflow, ids))
    send = as_parent(operation.context, send)
    try:
        outcomes = yield send
    except BaseException as error:
        if isinstance(error, InvalidRequest) and error.detail.get("is_cancelled"):
            _pause(operation, error)
        # The request may still take effect, and the broker closes only those promises that the history lists.
        is_stopped = operation.context.cancelled  # A stopped attempt stores no more records.
        must_confirm = is_cancellation(error) and not is_stopped and _is_owned_promise(workflow)
        if must_confirm and (confirmed := (yield despite_cancellation(send, CONFIRM_TIMEOUT_S))):
            record(confirmed)
        raise
    record(outcomes)
    return workflow.handle_for(outcomes)


def _is_owned_promise(workflow: AnyWorkflow) -> bool:
    """Return whether the workflow is a single promise without a key, which ends with the task that requests it."""
    match workflow.nodes:
        case [TaskNode(task=task)]:
            return bool(task.chosen.get("promise") and task.chosen.get("kept_for"))
        case _:
            return False


def _record_outcomes(operation: DurableOperation, outcomes: Sequence[Submitted]) -> None:
    record = step_record.encode_tasks(operation.key, operation.name, [item.raw_id for item in outcomes])
    operation.append(record, duplicates=pack_duplicates(outcomes))


def _was_submitted_before(
    workflow: AnyWorkflow, ids: list[str], conflict: Conflict, new_group_ids: list[str]
) -> Effects[bool]:
    """Return whether the broker's ``conflict`` error only means that an earlier run submitted this same workflow.

    A replay submits the workflow under the same ``ids``, but its headers can differ. The broker rejects a known ID with
    different content as a conflict. The result depends on which existing task the error names:

    - No task. The conflict may be about a group, so the result is True if the first of ``new_group_ids`` exists or was
      recently purged.
    - A task outside this workflow, such as one with the same idempotency key. The result is False.
    - A promise, or a task or group whose ID tq computed for this call. The result is True.
    - A task whose ID the user chose (``chosen`` holds the user's options). An unrelated task could have that ID, so the
      result is True only if the existing task has the same type and arguments.
    """
    existing_id = conflict.detail.get("id")
    if existing_id is None:
        return bool(new_group_ids) and (yield from _has_group_existed(workflow.app, new_group_ids[0]))
    indexes = [index for index, id in enumerate(ids) if to_bytes("id", id) == to_bytes("id", existing_id)]
    if not indexes:
        return False
    node = workflow.nodes[indexes[0]]
    if not isinstance(node, TaskNode) or node.task.chosen.get("id") is None or node.task.chosen.get("promise"):
        return True
    return (yield from _has_same_call(workflow.app, existing_id, node.call))


def _has_same_call(app: AppInterface, id: TaskId, call: TaskCall) -> Effects[bool]:
    """Return whether the existing task ``id`` has the type and the arguments of ``call``."""
    task = yield from client_call(app, Client.get, id, parts=PART_PAYLOAD)
    return duplicates.has_same_call(task, call)


def _has_group_existed(app: AppInterface, group_id: str) -> Effects[bool]:
    """Return whether a group exists or was recently purged."""
    try:
        yield from client_call(app, Client.group, group_id)
    except NotFound as error:
        return bool(error.detail.get("purged"))
    return True


@unrecorded_clock()
def _record_undos(operation: DurableOperation, workflow: AnyWorkflow, *, is_recorded: bool) -> None:
    """Record the compensation (``undo``) of each task in a workflow, before the workflow is submitted.

    A compensation is not recorded again if the step history has it, or if an earlier run completed the whole submission
    (``is_recorded``). Raises ``InvalidRequest`` if a task with a compensation takes another task's result.
    """
    for index, node in enumerate(workflow.nodes):
        undo = _get_undo(node)
        if undo is None or not isinstance(node, TaskNode):
            continue
        check_undo(node.name, undo)
        # `result_to` names the parameter that receives the preceding task's result.
        if node.result_to:
            raise InvalidRequest(
                f"{node.name} cannot both have an `undo` and take another task's result, because the compensation's "
                "arguments must be known at submission. Await the earlier task, and pass its result as an argument."
            )
        key = _undo_key(operation, index)
        # `look_up` also marks an existing record as replayed, so it is called even if `is_recorded` is true.
        if operation.step_log.look_up(key) is None and not is_recorded:
            task_id = _derive_ids(operation, workflow)[index]
            spec = undo.spec(*node.args, **node.kwargs)
            # The compensation waits for its task, which may still be running after the submitting task has ended.
            spec = attrs.evolve(spec, depends_on=[*spec.depends_on, After(task_id, "done")])
            app = undo.app if isinstance(undo, NodeTask) else node.task.app
            operation.record_compensation(key, node.name, task_id, spec, app, child=to_bytes("id", task_id))


def _undo_key(operation: DurableOperation, index: int) -> bytes:
    return digest(operation.key, index.to_bytes(4), b"undo")


def _check_no_undo_in_step(context: DurableContext, workflow: AnyWorkflow) -> None:
    """Raise ``InvalidState`` if code inside a step submits a task that has a compensation (``undo``).

    A submission inside a step is not recorded in the step history, so its compensation would be lost.
    A context without a ``channel`` is a placeholder outside a worker.
    """
    if context.channel is not None and any(map(_get_undo, workflow.nodes)):
        raise misplaced_call_error(
            f"cannot submit {workflow.name} inside a step because it has an `undo`. Submit it from the task function."
        )


def _get_undo(node: TaskNode | GroupNode) -> Undo | None:
    """Return the task that compensates for a workflow's task (its ``undo`` option), or None. A group never has one."""
    return node.task.chosen.get("undo") if isinstance(node, TaskNode) else None


def restore_handle[H: HandleInterface](
    operation: DurableOperation, workflow: WorkflowInterface[H], record: step_record.StepRecord | None = None
) -> H:
    """Return the handle of a workflow that an earlier run submitted, built from the IDs in the step history."""
    outcomes = [Submitted(to_bytes("id", id), "", None) for id in _derive_ids(operation, workflow)]
    for index, item in zip(_handle_indexes(workflow), read_outcomes(record or operation.record), strict=False):
        outcomes[index] = item
    return workflow.handle_for(outcomes)


def _stored_ids(operation: DurableOperation, workflow: AnyWorkflow) -> list[str]:
    """Return the ID that an earlier run gave to each node (task or group) of the workflow, in node order.

    The step history lists the IDs in another order: the workflow's last node, the other nodes that are not group
    members, and then any group members. A node whose ID was not recorded gets its ID computed again.

    The recorded ID of the last node can differ from the computed one. If a unique key made the submission a duplicate,
    it is the ID of the existing task.
    """
    ids = _derive_ids(operation, workflow)
    for index, id in zip([*_handle_indexes(workflow), *_member_indexes(workflow)], operation.ids, strict=False):
        ids[index] = to_text(id)
    return ids


def _random_member_ids(workflow: AnyWorkflow, ids: list[str]) -> list[bytes]:
    """Return the random IDs of a workflow's group members if a replay needs them to write to an outbox again.

    The list is empty for a workflow that is too large for one outbox row, because its IDs would not fit into the step
    history. A replay then writes rows with other member IDs, which are rejected and reported as errors.
    """
    if current_outbox() is None or len(ids) > limits.BATCH_TASKS_MAX:
        return []
    return [to_bytes("id", ids[index]) for index in _member_indexes(workflow)]


def _member_indexes(workflow: AnyWorkflow) -> list[int]:
    return [index for index, node in enumerate(workflow.nodes) if node.role is Role.MEMBER]


def owned_ids(operation: DurableOperation, workflow: AnyWorkflow) -> list[bytes]:
    """Return the IDs to cancel if the calling task is cancelled: either the ID of the workflow's last task, or none.

    The list is empty if the user chose the ID, because other callers may share that task. If a unique key makes the
    submission a duplicate, the existing task is shared too. That task has a different ID from the one returned here, so
    it is not cancelled.
    """
    return [] if workflow.has_own_id else [to_bytes("id", _derive_ids(operation, workflow)[workflow.last])]


def record_for_cleanup(operation: DurableOperation, workflow: AnyWorkflow) -> None:
    """Have the next submission record a workflow that the task will await, if the task has ``wait_for_cleanup``."""
    if operation.step_log.children is not None:
        parts = _owned_parts(operation, workflow)
        with operation.step_log.writer.lock:
            operation.step_log.children.defer(parts)


def _owned_parts(operation: DurableOperation, workflow: AnyWorkflow) -> list[bytes]:
    """Return ``owned_ids``, preceded by the earlier parts of a chain, which can outlive its last task."""
    last = owned_ids(operation, workflow)
    if len(workflow.nodes) == 1:
        return last
    earlier = [index for index in _handle_indexes(workflow)[1:] if workflow.nodes[index].role is Role.STEP]
    return [*[to_bytes("id", _derive_id(operation, index)) for index in earlier], *last] if last else []


def _handle_outcomes(workflow: AnyWorkflow, outcomes: list[Submitted]) -> list[Submitted]:
    """Return the IDs and outcomes that a replay needs to rebuild a workflow's handle, in the order of their record.

    The IDs are recorded, although a replay of the same task could compute them. The reason is ``run_again``, which
    copies the record to a new task. IDs are computed from the calling task's ID, so the new task would compute
    different ones.
    """
    return [outcomes[index] for index in _handle_indexes(workflow)]


def _handle_indexes(workflow: AnyWorkflow) -> list[int]:
    """Return the indexes of the nodes that have a handle: the last node, and then the others outside groups."""
    last = workflow.last
    return [
        last,
        *(index for index, node in enumerate(workflow.nodes) if node.role is not Role.MEMBER and index != last),
    ]


def _derive_ids(operation: DurableOperation, workflow: AnyWorkflow) -> list[str]:
    """Return an ID for each task and group of a workflow, computed so that every replay gets the same IDs."""
    if operation.child_ids is None:
        operation.child_ids = [
            node.explicit_id or _derive_id(operation, index) for index, node in enumerate(workflow.nodes)
        ]
    return operation.child_ids.copy()


def _derive_id(operation: DurableOperation, index: int) -> str:
    return to_text(derive_child_id(operation.context.id_bytes, _child_seed(operation), index))


def _child_seed(operation: DurableOperation) -> bytes:
    """Return the bytes that identify a submission within the calling task: the task's run and the call's key."""
    context = operation.context
    return context.id_seed.removeprefix(context.id_bytes) + operation.key


# ---- Batches -----------------------------------------------------------------------------------------


def submit_many(app: AppInterface, specs: list[TaskSpec], calls: list[TaskCall], *, atomic: bool) -> list[Submitted]:
    """Submit a batch of tasks of one type. In a durable task, a replay does not duplicate them."""
    return run_effects(_submit_batch(app, specs, calls, atomic))


async def asubmit_many(
    app: AppInterface, specs: list[TaskSpec], calls: list[TaskCall], *, atomic: bool
) -> list[Submitted]:
    """Submit a batch of tasks of one type from a coroutine. See ``submit_many``."""
    return await arun_effects(_submit_batch(app, specs, calls, atomic))


def _submit_batch(
    app: AppInterface, specs: list[TaskSpec], calls: list[TaskCall], atomic: bool
) -> Effects[list[Submitted]]:
    """Submit a batch and return each task's outcome. The three cases of ``_submit_workflow`` apply here too."""
    check_forgotten()
    context = context_outside_step() if specs else None
    if context is None:
        return (yield from _send_specs(app, specs, calls, atomic))
    name = specs[0].type
    fingerprint = Fingerprinter().finish_batch(calls, [spec.payload for spec in specs], name)
    if context.step_log is None:
        outcomes = yield from _send_specs(app, specs, calls, atomic)
        if _are_all_accepted(outcomes):
            note_submission(context, (name, fingerprint, outcomes))
        return outcomes
    operation = create_operation(context, name, fingerprint)
    if operation.step_log.is_dry_run:
        _show_arguments(operation, list(calls))
    is_recorded = yield from operation.begin(is_step=False)
    operation.step_log.waits.child_origins.add(_child_seed(operation), len(specs))
    # An earlier run recorded an error for this call, which `replay` raises.
    if operation.has_outcome:
        return operation.replay()  # type: ignore[no-any-return]
    if operation.step_log.children is not None:
        for index in range(len(specs)):
            operation.step_log.children.note_submitted([to_bytes("id", _derive_id(operation, index))])
    if not is_recorded:
        return (yield from perform_submission(operation, _send_and_record_batch(app, operation, specs, calls, atomic)))
    # Recorded IDs prove that the broker accepted the batch. A dry run only compares the code with the history.
    if operation.step_log.is_dry_run or (operation.ids and current_outbox() is None):
        derived_ids = (to_bytes("id", _derive_id(operation, index)) for index in range(len(specs)))
        return read_outcomes(operation.record) or [Submitted(id, "", None) for id in derived_ids]
    with unrecorded_clock():
        return (yield from _send_batch(app, operation, specs, calls, atomic, operation.ids))


def _send_and_record_batch(
    app: AppInterface, operation: DurableOperation, specs: list[TaskSpec], calls: list[TaskCall], atomic: bool
) -> Effects[list[Submitted]]:
    """Submit a batch that no earlier run has submitted, record it in the step history, and return each task's outcome.

    Recorded IDs tell a replay that the broker has the whole batch. They are therefore left out if a task was rejected,
    or if the batch went to a transactional outbox, whose database transaction can still be rolled back. The record
    then only marks the call's place in the history, and a replay submits the batch again.
    """
    outcomes = yield from _send_batch(app, operation, specs, calls, atomic, ())
    is_complete = current_outbox() is None and _are_all_accepted(outcomes)
    _record_outcomes(operation, outcomes if is_complete else [])
    return outcomes


def _send_batch(
    app: AppInterface,
    operation: DurableOperation,
    specs: list[TaskSpec],
    calls: list[TaskCall],
    atomic: bool,
    stored_ids: Sequence[bytes],
) -> Effects[list[Submitted]]:
    """Submit a batch under IDs that are the same on every replay, and return each task's outcome.

    The IDs are ``stored_ids`` if an earlier run recorded some, and are otherwise computed. IDs that the user chose are
    kept. Tasks that an earlier run has already submitted are not created again.

    Those tasks can make the broker reject an atomic batch as a whole. If they are the only cause, the other tasks,
    whose outcome is ``not_done``, are submitted again without them.
    """
    # Only a task with an ID or key of the user's choice can conflict with another caller's task.
    shared_calls = [call if spec.id or spec.idempotency_key else None for spec, call in zip(specs, calls, strict=True)]
    calls_by_explicit_id = {spec.id: call for spec, call in zip(specs, calls, strict=True) if spec.id}
    ids = map(to_text, stored_ids) if stored_ids else (_derive_id(operation, index) for index in range(len(specs)))
    specs = [_as_child(spec, id, operation.context.id) for spec, id in zip(specs, ids, strict=True)]
    yield from store_start(operation)
    if current_outbox() is not None:
        # A transactional outbox only writes the tasks to the application's database, so there are no conflicts yet.
        write = client_call(app, Client.submit_many, specs, atomic=atomic)
        return (yield from as_parent(operation.context, write))
    try:
        outcomes = yield from _send_specs(app, specs, shared_calls, atomic)
    except BatchRefused as error:
        outcomes = yield from _resolve_own_conflicts(app, specs, error.items, calls_by_explicit_id)
        if any(item.outcome not in ("duplicate", "not_done") for item in outcomes):
            raise
        remaining = [index for index, item in enumerate(outcomes) if item.outcome == "not_done"]
        send = _send_specs(app, [specs[i] for i in remaining], [shared_calls[i] for i in remaining], atomic=True)
        remaining_outcomes = iter((yield from send))
        outcomes = [next(remaining_outcomes) if item.outcome == "not_done" else item for item in outcomes]
    outcomes = yield from _resolve_own_conflicts(app, specs, outcomes, calls_by_explicit_id)
    return [
        item if spec.id is None or spec.id in calls_by_explicit_id else credit_own(item, to_bytes("id", spec.id))
        for spec, item in zip(specs, outcomes, strict=True)
    ]


def _as_child(spec: TaskSpec, id: str, parent_id: str) -> TaskSpec:
    """Return the spec with which the durable task ``parent_id`` submits one task of a batch.

    The spec gets ``id``, which is the same in every replay. It also gets ``kept_for``, which makes the broker retain
    the result for the parent.

    Other callers may submit the same task if it has a user-chosen ID or an idempotency key, and the broker rejects
    differing content as a conflict. A spec with its own ID is therefore returned unchanged, and a spec with an
    idempotency key gets only ``id``.
    """
    if spec.id:
        return spec
    # A transactional outbox may already hold this task without `kept_for`, written by an earlier release or by a run
    # that had not reached its first step. Writing it again with `kept_for` would conflict too.
    may_set_kept_for = spec.idempotency_key is None and current_outbox() is None
    return attrs.evolve(spec, id=id, kept_for=parent_id if may_set_kept_for else None)


def _send_specs(
    app: AppInterface, specs: list[TaskSpec], calls: Sequence[TaskCall | None], atomic: bool
) -> Effects[list[Submitted]]:
    def send(batch: list[TaskSpec]) -> Effects[list[Submitted]]:
        request = client_call(app, Client.submit_many, batch, atomic=atomic)
        outcomes = yield from as_parent(context_outside_step(), request)
        return outcomes

    return duplicates.submit_batch(app, specs, calls, send)


def _resolve_own_conflicts(
    app: AppInterface,
    specs: Sequence[TaskSpec],
    outcomes: Sequence[Submitted],
    calls_by_explicit_id: Mapping[TaskId, TaskCall],
) -> Effects[list[Submitted]]:
    """Return ``outcomes`` with "conflict" changed to "duplicate" for each task that an earlier run has submitted.

    A replay submits a task under the same ID, but its headers can differ, which the broker reports as a conflict. If tq
    computed the ID, the existing task must be from an earlier run. If the user chose the ID, it could belong to an
    unrelated task, so the existing task is fetched, and its type and arguments are compared.
    """
    resolved = []
    for spec, item in zip(specs, outcomes, strict=True):
        # Consider only a conflict with the task that has this same ID, and not one with some other task.
        if item.outcome == "conflict" and spec.id and item.raw_id == to_bytes("id", spec.id):
            call = calls_by_explicit_id.get(spec.id)
            if call is None or (yield from _has_same_call(app, spec.id, call)):
                item = Submitted(item.raw_id, "duplicate", item.state)
        resolved.append(item)
    return resolved


def _are_all_accepted(outcomes: Sequence[Submitted]) -> bool:
    return all(item.error is None for item in outcomes)


# ---- Concurrent submissions ----
# Sends the children that a durable task's coroutines submit concurrently, as in ``gather``, in one request.
#
# The first submission *leads*. Others join it while it waits for its start record to be stored, so a lone submission is
# not delayed. Each member keeps its own start record, ID and outcome.
#
# The merged request is only a shortcut. A member without a clear acceptance sends its task again by itself, and handles
# the response as usual. That cannot create a second task, because the ID is derived from the call.


class _Request:
    """The submissions of one event loop that share a client and a queue."""

    def __init__(self) -> None:
        self.specs: dict[DurableOperation, TaskSpec] = {}
        self.accepted: dict[DurableOperation, Submitted] = {}
        self.is_done: Any = sys.modules[current_loop_library() or "asyncio"].Event()
        self.scope: Any = None  # The cancel scope in which the request is being sent.


def submit_merged(operation: DurableOperation, workflow: AnyWorkflow, ids: list[str]) -> Effect[Submitted | None]:
    """Return an effect that submits a single task together with others. Its result is None if the caller must send it.

    Threads do not merge their submissions, because they cannot wait for each other without a delay.
    """
    return Effect(lambda: None, partial(_submit, operation, workflow, ids))


async def _submit(operation: DurableOperation, workflow: AnyWorkflow, ids: list[str]) -> Submitted | None:
    node, gate, step_log = workflow.nodes[0], gate_of(workflow.app), operation.step_log
    # Middleware must run once for each task, and with the context variables of its own coroutine.
    if not isinstance(node, TaskNode) or gate.middleware is not None:
        return None
    if is_cleaning_up(operation.context):  # Only this coroutine's call stack shows that.
        return None
    requests, key = step_log.waits.merged_submits, (threading.get_ident(), workflow.app, gate, node.task.queue)
    if (request := requests.get(key)) is not None:
        return await _follow(request, operation, workflow, ids)
    request = requests[key] = _Request()
    try:
        try:
            step_log.record_children()
            operation.record_starting()
            await yield_to_loop()
            step_log.record_children()
            await step_log.writer.aflush()
        finally:
            del requests[key]
        if request.specs:
            own_spec = node.spec(workflow.nodes, ids, ids[0])
            request.specs = {operation: own_spec, **request.specs}
            await _send(request, operation, workflow)
    finally:
        request.is_done.set()
    return request.accepted.get(operation)


async def _follow(
    request: _Request, operation: DurableOperation, workflow: AnyWorkflow, ids: list[str]
) -> Submitted | None:
    operation.record_starting()
    node: Any = workflow.nodes[0]
    request.specs[operation] = node.spec(workflow.nodes, ids, ids[0])
    try:
        await request.is_done.wait()
    except BaseException:
        del request.specs[operation]
        if request.scope is not None:  # The client would keep resending the cancelled member's task during an outage.
            request.scope.cancel()
        raise
    return request.accepted.get(operation)


async def _send(request: _Request, leader: DurableOperation, workflow: AnyWorkflow) -> None:
    step_log = leader.step_log
    step_log.record_children()
    await step_log.writer.aflush()  # The last members may have joined after the first flush had ended.
    step_log.check_open()
    members = dict(request.specs)
    send = as_parent(leader.context, client_call(workflow.app, Client.submit_many, list(members.values())))
    cancellations = _count_cancellations()
    with suppress(TqError), anyio.CancelScope() as request.scope:
        outcomes = zip(members, await send.arun(), strict=True)
        request.accepted = {member: item for member, item in outcomes if item.outcome in ("created", "duplicate")}
    # asyncio merges two cancellations in one turn into one error, which older versions of anyio swallow as their own.
    if request.scope.cancelled_caught and _count_cancellations() > cancellations:
        raise sys.modules["asyncio"].CancelledError


def _count_cancellations() -> int:
    """Return the number of cancellations that have been requested for the current asyncio task, or 0 on trio."""
    return current_loop_task().cancelling() if current_loop_library() == "asyncio" else 0
