"""Submissions from a durable task, which a replay must not duplicate.

Once a task has a step history, the IDs of the tasks it submits are derived from the call. A replay that does not know
whether the call succeeded submits again, and the brokers deduplicate it. Before the first step, tq cannot know whether
the task is durable. Such a submission gets random IDs, which the first step stores.

A submission to an outbox can still be rolled back, so the history never proves that it took effect. Every replay writes
the row again with the same IDs.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import attrs

from tq import limits
from tq.app.durable.context import context_outside_step, record_seen_errors
from tq.app.durable.early_submits import note_submission
from tq.app.durable.effects import flush_step_log
from tq.app.durable.step_call import DurableOperation, id_with_same_time
from tq.app.durable.step_keys import batch_key, digest, group_key, submit_key, task_key
from tq.app.effects import Effect, Effects, arun_effects, client_call, run_effects
from tq.app.options import Undo
from tq.app.workflows.nodes import GROUP_MARKERS, GroupNode, Role, TaskNode
from tq.client.ids import TaskId, to_bytes, to_text
from tq.client.models import Submitted
from tq.client.operations.outbox import all_or_nothing, call_and_await_writes, current_outbox
from tq.client.specs import After, TaskSpec
from tq.errors import BatchRefused, Conflict, InvalidRequest, InvalidState, NotFound
from tq.model import step_record
from tq.worker.attempts.own_group import AttemptRef
from tq.worker.context import CURRENT

if TYPE_CHECKING:
    from tq.app.app import App
    from tq.app.workflows.workflow import Workflow

PARTS_PAYLOAD: Final = 1  # of the parts of a task


# ---- workflows -------------------------------------------------------------------------------------------


def submit(flow: Workflow[Any], by: AttemptRef | None = None) -> Any:
    """by: into the group that this task is in."""
    return run_effects(_submit_workflow(flow, by))


async def asubmit(flow: Workflow[Any], by: AttemptRef | None = None) -> Any:
    return await arun_effects(_submit_workflow(flow, by))


def _submit_workflow(flow: Workflow[Any], by: AttemptRef | None) -> Effects[Any]:
    context = context_outside_step()
    if context is None:
        _check_no_undo_in_step(flow)
        return (yield _send_workflow(flow, flow.new_ids(), by))
    if context.memory is None and not any(map(_get_undo, flow.nodes)):
        ids, keys = flow.new_ids(), list[bytes]()
        handle = yield _send_workflow(flow, ids, by, keys)
        note_submission(
            context, (flow.name, submit_key(keys), _handle_ids(flow, handle, ids) + _random_member_ids(flow, ids))
        )
        return handle
    one = DurableOperation(context, flow.name, submit_key(task_keys(flow)))
    yield from record_seen_errors(one)
    is_known = one.find_record(is_step=False)
    record_undos(one, flow, is_known=is_known)
    if current_outbox() is not None:
        yield flush_step_log(one.step_log)
        one.step_log.check_open()
        return (yield _send_workflow(flow, _stored_ids(one, flow) if is_known else _derive_ids(one, flow), by))
    return restore_handle(one, flow) if is_known else (yield from submit_and_record(one, flow, by))


def _send_workflow(flow: Workflow[Any], *args: Any) -> Effect:
    def send() -> Any:
        with all_or_nothing():
            return flow.submit_as(*args)

    async def asend() -> Any:
        with all_or_nothing():
            return await flow.asubmit_as(*args)

    return Effect(send, partial(call_and_await_writes, asend))


def submit_and_record(
    one: DurableOperation,
    flow: Workflow[Any],
    by: AttemptRef | None = None,
    for_ms: int | None = None,
    *,
    is_awaited: bool = False,
) -> Effects[Any]:
    ids = _derive_ids(one, flow)
    yield flush_step_log(one.step_log)
    one.step_log.check_open()
    handle = yield _send_workflow(flow, ids, by, None, partial(_was_submitted_before, flow, ids))
    named = [to_bytes("id", handle.id)] if is_awaited else _handle_ids(flow, handle, ids)
    one.step_log.append(step_record.encode_tasks(one.key, flow.name, named, for_ms, is_open=is_awaited))
    return handle


def _was_submitted_before(flow: Workflow[Any], ids: list[str], refused: Conflict, groups: list[str]) -> Effects[bool]:
    """An earlier run has submitted what is there, with other headers perhaps; not if another task has the idempotency
    key, or the id that the user has given."""
    there = refused.detail.get("id")
    if there is None:
        return bool(groups) and (yield from _has_group_existed(flow.app, groups[0]))
    numbers = [number for number, id in enumerate(ids) if to_bytes("id", id) == to_bytes("id", there)]
    if not numbers:
        return False
    node = flow.nodes[numbers[0]]
    if not isinstance(node, TaskNode) or node.task.chosen.get("id") is None or node.task.chosen.get("promise"):
        return True
    task = yield client_call(flow.app, "get", there, parts=PARTS_PAYLOAD)
    return task_key(task.type, task.payload, str(node.after or "")) == task_keys(flow)[numbers[0]]


def _has_group_existed(app: App, group: str) -> Effects[bool]:
    """Or was."""
    try:
        yield client_call(app, "group", group)
    except NotFound as error:
        return bool(error.detail.get("purged"))
    return True


def record_undos(one: DurableOperation, flow: Workflow[Any], *, is_known: bool) -> None:
    """Have what undoes its tasks remembered before they are submitted. Raises InvalidRequest."""
    for number, node in enumerate(flow.nodes):
        undo = _get_undo(node)
        if undo is None or not isinstance(node, TaskNode):
            continue
        if node.result_to:
            raise InvalidRequest(
                f"{node.name} cannot both have an `undo` and take another task's result, because the compensation's "
                "arguments must be known at submission. Await the earlier task, and pass its result as an argument."
            )
        key = digest(one.key, number.to_bytes(4), b"undo")
        if one.step_log.look_up(key) is None and not is_known:
            id = _derive_ids(one, flow)[number]
            spec = undo.spec(*node.args, **node.kwargs)
            one.record_start(
                key, node.name, id, attrs.evolve(spec, depends_on=[After(id, "done")])
            )  # it may run for longer


def _check_no_undo_in_step(flow: Workflow[Any]) -> None:
    """Raises InvalidState for an undo that nobody would remember."""
    context = CURRENT.get(None)
    if context is not None and context.channel is not None and any(map(_get_undo, flow.nodes)):
        raise InvalidState(
            f"cannot submit {flow.name} inside a step because it has an `undo`. Submit it from the task function."
        )


def _get_undo(node: TaskNode | GroupNode) -> Undo | None:
    return node.task.chosen.get("undo") if isinstance(node, TaskNode) else None


def restore_handle(one: DurableOperation, flow: Workflow[Any]) -> Any:
    """Return the handle of a workflow that an earlier run submitted."""
    return flow.known_as(_stored_ids(one, flow))


def _stored_ids(one: DurableOperation, flow: Workflow[Any]) -> list[str]:
    """Return the IDs that an earlier run used.

    The first stored ID is that of the last node, or of an existing task with the same unique key. IDs that are not
    stored are derived.
    """
    ids = _derive_ids(one, flow)
    for number, id in zip([flow.last, *_other_handle_indexes(flow), *_member_indexes(flow)], one.ids, strict=False):
        ids[number] = to_text(id)
    return ids


def _random_member_ids(flow: Workflow[Any], ids: list[str]) -> list[bytes]:
    """Return the IDs of group members that a replay needs in order to write the same outbox row.

    A workflow of several rows would not fit into the history. Its repeated rows are rejected and reported instead.
    """
    if current_outbox() is None or len(ids) > limits.BATCH_TASKS_MAX:
        return []
    return [to_bytes("id", ids[number]) for number in _member_indexes(flow)]


def _member_indexes(flow: Workflow[Any]) -> list[int]:
    return [number for number, node in enumerate(flow.nodes) if node.role is Role.MEMBER]


def owned_ids(one: DurableOperation, flow: Workflow[Any]) -> list[bytes]:
    """Of the last one, if the function submits it for itself: not if the user has named it. If one is there with the
    same unique key, no task has this id."""
    return [] if flow.has_own_id else [to_bytes("id", _derive_ids(one, flow)[flow.last])]


def _handle_ids(flow: Workflow[Any], handle: Any, ids: list[str]) -> list[bytes]:
    """Ids that make its handle again, in another task, too, which takes over what this one has done."""
    return [to_bytes("id", id) for id in (handle.id, *(ids[number] for number in _other_handle_indexes(flow)))]


def _other_handle_indexes(flow: Workflow[Any]) -> list[int]:
    """Numbers of those that its handle names beside the last one."""
    return [number for number, node in enumerate(flow.nodes) if node.role is not Role.MEMBER and number != flow.last]


def task_keys(flow: Workflow[Any]) -> list[bytes]:
    """By its tasks and their arguments."""
    keys = []
    for node in flow.nodes:
        if isinstance(node, TaskNode):
            spec = node.task.call(node.args, node.kwargs, (node.result_to or "").lstrip(GROUP_MARKERS) or None)
            keys.append(task_key(spec.type, spec.payload, str(node.after or "")))
        else:
            keys.append(group_key(node.name))
    return keys


def _derive_ids(one: DurableOperation, flow: Workflow[Any]) -> list[str]:
    """Near the function's own in time. Those that the user gave stay."""
    given = [node.task.chosen.get("id") if isinstance(node, TaskNode) else None for node in flow.nodes]
    return [id or _derive_id(one, number) for number, id in enumerate(given)]


def _derive_id(one: DurableOperation, number: int) -> str:
    return to_text(id_with_same_time(one.step_log.context.id_bytes, digest(one.step_id(), number.to_bytes(4))))


# ---- many tasks ------------------------------------------------------------------------------------------


def submit_many(app: App, specs: list[TaskSpec], *, atomic: bool) -> list[Submitted]:
    """Of one type."""
    return run_effects(_submit_batch(app, specs, atomic))


async def asubmit_many(app: App, specs: list[TaskSpec], *, atomic: bool) -> list[Submitted]:
    return await arun_effects(_submit_batch(app, specs, atomic))


def _submit_batch(app: App, specs: list[TaskSpec], atomic: bool) -> Effects[list[Submitted]]:
    """If some are refused, a later run submits all again: those that are in stay as they are."""
    context = context_outside_step() if specs else None
    if context is None or context.memory is None:
        done: list[Submitted] = yield client_call(app, "submit_many", specs, atomic=atomic)
        if context is not None and _are_all_accepted(done):
            note_submission(context, (specs[0].type, _key_for_batch(specs), [item.raw_id for item in done]))
        return done
    one = DurableOperation(context, specs[0].type, _key_for_batch(specs))
    yield from record_seen_errors(one)
    is_known, has_outbox = one.find_record(is_step=False), current_outbox() is not None
    if is_known and not has_outbox:
        return [Submitted(id, "", None) for id in one.ids]
    given = {spec.id for spec in specs}
    ids = map(to_text, one.ids) if is_known else (_derive_id(one, number) for number in range(len(specs)))
    specs = [spec if spec.id else attrs.evolve(spec, id=id) for spec, id in zip(specs, ids, strict=True)]
    yield flush_step_log(one.step_log)
    one.step_log.check_open()
    if has_outbox:
        written: list[Submitted] = yield client_call(app, "submit_many", specs, atomic=atomic)
        return written
    try:
        done = yield client_call(app, "submit_many", specs, atomic=atomic)
    except BatchRefused as error:
        done = yield from _resolve_own_conflicts(app, specs, error.items, given)
        if any(item.outcome not in ("duplicate", "not_done") for item in done):
            raise
        rest = [spec for spec, item in zip(specs, done, strict=True) if item.outcome == "not_done"]
        new = iter((yield client_call(app, "submit_many", rest, atomic=True)))
        done = [next(new) if item.outcome == "not_done" else item for item in done]
    done = yield from _resolve_own_conflicts(app, specs, done, given)
    if _are_all_accepted(done):
        one.step_log.append(step_record.encode_tasks(one.key, one.name, [item.raw_id for item in done]))
    return done


def _key_for_batch(specs: list[TaskSpec]) -> bytes:
    return batch_key(specs[0].type, [spec.payload for spec in specs])


def _resolve_own_conflicts(
    app: App, specs: Sequence[TaskSpec], done: Sequence[Submitted], given: set[TaskId | None]
) -> Effects[list[Submitted]]:
    """One that conflicts with itself was submitted by an earlier run, with other headers perhaps. given: ids that the
    user gave, which other tasks may have."""
    judged = []
    for spec, item in zip(specs, done, strict=True):
        if item.outcome == "conflict" and spec.id and item.raw_id == to_bytes("id", spec.id):
            there = (yield client_call(app, "get", spec.id, parts=PARTS_PAYLOAD)) if spec.id in given else spec
            if task_key(there.type, there.payload) == task_key(spec.type, spec.payload):
                item = Submitted(item.raw_id, "duplicate", item.state)
        judged.append(item)
    return judged


def _are_all_accepted(done: Sequence[Submitted]) -> bool:
    return all(item.error is None for item in done)
