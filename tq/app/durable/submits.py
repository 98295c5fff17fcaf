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
from tq.app.durable.context import context_here, goes_on
from tq.app.durable.early_submits import note
from tq.app.durable.effects import Act, Acts, arun, asking, run, settling
from tq.app.durable.step_call import Operation, near
from tq.app.durable.step_keys import digest, group_key, many_key, submit_key, task_key
from tq.app.effects import Request, Requests
from tq.app.options import Undo
from tq.app.workflows.nodes import LISTS, Gathered, Node, Role
from tq.client.ids import TaskId, to_bytes, to_text
from tq.client.models import Submitted
from tq.client.operations.outbox import all_or_nothing, awaiting, outbox_here
from tq.client.specs import After, TaskSpec
from tq.errors import BatchRefused, Conflict, InvalidRequest, InvalidState, NotFound
from tq.model import step_record
from tq.worker.attempts.own_group import Running
from tq.worker.context import CURRENT

if TYPE_CHECKING:
    from tq.app.app import App
    from tq.app.workflows.workflow import Workflow

PAYLOAD: Final = 1  # of the parts of a task


# ---- workflows -------------------------------------------------------------------------------------------


def submit(flow: Workflow[Any], by: Running | None = None) -> Any:
    """by: into the group that this task is in."""
    return run(_submitted(flow, by))


async def asubmit(flow: Workflow[Any], by: Running | None = None) -> Any:
    return await arun(_submitted(flow, by))


def _submitted(flow: Workflow[Any], by: Running | None) -> Acts[Any]:
    context = context_here()
    if context is None:
        _check_outside(flow)
        return (yield _sending(flow, flow.new_ids(), by))
    if context.memory is None and not any(map(_undo_of, flow.nodes)):
        ids, keys = flow.new_ids(), list[bytes]()
        handle = yield _sending(flow, ids, by, keys)
        note(context, (flow.name, submit_key(keys), _named(flow, handle, ids) + _random_member_ids(flow, ids)))
        return handle
    one = Operation(context, flow.name, submit_key(task_keys(flow)))
    yield from goes_on(one)
    is_known = one.is_known(is_step=False)
    remember_undos(one, flow, is_known=is_known)
    if outbox_here() is not None:
        yield settling(one.memory)
        one.memory.check_open()
        return (yield _sending(flow, _stored_ids(one, flow) if is_known else _ids(one, flow), by))
    return handle_of(one, flow) if is_known else (yield from submitting(one, flow, by))


def _sending(flow: Workflow[Any], *args: Any) -> Act:
    def send() -> Any:
        with all_or_nothing():
            return flow.submit_as(*args)

    async def asend() -> Any:
        with all_or_nothing():
            return await flow.asubmit_as(*args)

    return Act(send, partial(awaiting, asend))


def submitting(
    one: Operation,
    flow: Workflow[Any],
    by: Running | None = None,
    for_ms: int | None = None,
    *,
    is_awaited: bool = False,
) -> Acts[Any]:
    ids = _ids(one, flow)
    yield settling(one.memory)
    one.memory.check_open()
    handle = yield _sending(flow, ids, by, None, partial(_is_in, flow, ids))
    named = [to_bytes("id", handle.id)] if is_awaited else _named(flow, handle, ids)
    one.memory.write(step_record.tasks(one.key, flow.name, named, for_ms, is_open=is_awaited))
    return handle


def _is_in(flow: Workflow[Any], ids: list[str], refused: Conflict, groups: list[str]) -> Requests[bool]:
    """An earlier run has submitted what is there, with other headers perhaps; not if another task has the idempotency
    key, or the id that the user has given."""
    there = refused.detail.get("id")
    if there is None:
        return bool(groups) and (yield from _is_there(groups[0]))
    numbers = [number for number, id in enumerate(ids) if to_bytes("id", id) == to_bytes("id", there)]
    if not numbers:
        return False
    node = flow.nodes[numbers[0]]
    if not isinstance(node, Node) or node.task.chosen.get("id") is None or node.task.chosen.get("promise"):
        return True
    task = yield Request("get", there, parts=PAYLOAD)
    return task_key(task.type, task.payload, str(node.after or "")) == task_keys(flow)[numbers[0]]


def _is_there(group: str) -> Requests[bool]:
    """Or was."""
    try:
        yield Request("group", group)
    except NotFound as error:
        return bool(error.detail.get("purged"))
    return True


def remember_undos(one: Operation, flow: Workflow[Any], *, is_known: bool) -> None:
    """Have what undoes its tasks remembered before they are submitted. Raises InvalidRequest."""
    for number, node in enumerate(flow.nodes):
        undo = _undo_of(node)
        if undo is None or not isinstance(node, Node):
            continue
        if node.takes:
            raise InvalidRequest(
                f"{node.name} cannot both have an `undo` and take another task's result, because the compensation's "
                "arguments must be known at submission. Await the earlier task, and pass its result as an argument."
            )
        key = digest(one.key, number.to_bytes(4), b"undo")
        if one.memory.ask(key) is None and not is_known:
            id = _ids(one, flow)[number]
            spec = undo.spec(*node.args, **node.kwargs)
            one.remember_begun(
                key, node.name, id, attrs.evolve(spec, depends_on=[After(id, "done")])
            )  # it may run for longer


def _check_outside(flow: Workflow[Any]) -> None:
    """Raises InvalidState for an undo that nobody would remember."""
    context = CURRENT.get(None)
    if context is not None and context.channel is not None and any(map(_undo_of, flow.nodes)):
        raise InvalidState(
            f"cannot submit {flow.name} inside a step because it has an `undo`. Submit it from the task function."
        )


def _undo_of(node: Node | Gathered) -> Undo | None:
    return node.task.chosen.get("undo") if isinstance(node, Node) else None


def handle_of(one: Operation, flow: Workflow[Any]) -> Any:
    """Return the handle of a workflow that an earlier run submitted."""
    return flow.known_as(_stored_ids(one, flow))


def _stored_ids(one: Operation, flow: Workflow[Any]) -> list[str]:
    """Return the IDs that an earlier run used.

    The first stored ID is that of the last node, or of an existing task with the same unique key. IDs that are not
    stored are derived.
    """
    ids = _ids(one, flow)
    for number, id in zip([flow.last, *_others(flow), *_members(flow)], one.ids, strict=False):
        ids[number] = to_text(id)
    return ids


def _random_member_ids(flow: Workflow[Any], ids: list[str]) -> list[bytes]:
    """Return the IDs of group members that a replay needs in order to write the same outbox row.

    A workflow of several rows would not fit into the history. Its repeated rows are rejected and reported instead.
    """
    if outbox_here() is None or len(ids) > limits.BATCH_TASKS_MAX:
        return []
    return [to_bytes("id", ids[number]) for number in _members(flow)]


def _members(flow: Workflow[Any]) -> list[int]:
    return [number for number, node in enumerate(flow.nodes) if node.role is Role.MEMBER]


def own_ids(one: Operation, flow: Workflow[Any]) -> list[bytes]:
    """Of the last one, if the function submits it for itself: not if the user has named it. If one is there with the
    same unique key, no task has this id."""
    return [] if flow.has_own_id else [to_bytes("id", _ids(one, flow)[flow.last])]


def _named(flow: Workflow[Any], handle: Any, ids: list[str]) -> list[bytes]:
    """Ids that make its handle again, in another task, too, which takes over what this one has done."""
    return [to_bytes("id", id) for id in (handle.id, *(ids[number] for number in _others(flow)))]


def _others(flow: Workflow[Any]) -> list[int]:
    """Numbers of those that its handle names beside the last one."""
    return [number for number, node in enumerate(flow.nodes) if node.role is not Role.MEMBER and number != flow.last]


def task_keys(flow: Workflow[Any]) -> list[bytes]:
    """By its tasks and their arguments."""
    keys = []
    for node in flow.nodes:
        if isinstance(node, Node):
            spec = node.task.call(node.args, node.kwargs, (node.takes or "").lstrip(LISTS) or None)
            keys.append(task_key(spec.type, spec.payload, str(node.after or "")))
        else:
            keys.append(group_key(node.name))
    return keys


def _ids(one: Operation, flow: Workflow[Any]) -> list[str]:
    """Near the function's own in time. Those that the user gave stay."""
    given = [node.task.chosen.get("id") if isinstance(node, Node) else None for node in flow.nodes]
    return [id or _id(one, number) for number, id in enumerate(given)]


def _id(one: Operation, number: int) -> str:
    return to_text(near(one.memory.context.id_bytes, digest(one.step_id(), number.to_bytes(4))))


# ---- many tasks ------------------------------------------------------------------------------------------


def submit_many(app: App, specs: list[TaskSpec], *, atomic: bool) -> list[Submitted]:
    """Of one type."""
    return run(_submitted_many(app, specs, atomic))


async def asubmit_many(app: App, specs: list[TaskSpec], *, atomic: bool) -> list[Submitted]:
    return await arun(_submitted_many(app, specs, atomic))


def _submitted_many(app: App, specs: list[TaskSpec], atomic: bool) -> Acts[list[Submitted]]:
    """If some are refused, a later run submits all again: those that are in stay as they are."""
    context = context_here() if specs else None
    if context is None or context.memory is None:
        done: list[Submitted] = yield asking(app, "submit_many", specs, atomic=atomic)
        if context is not None and _are_in(done):
            note(context, (specs[0].type, _key_of_many(specs), [item.raw_id for item in done]))
        return done
    one = Operation(context, specs[0].type, _key_of_many(specs))
    yield from goes_on(one)
    is_known, has_outbox = one.is_known(is_step=False), outbox_here() is not None
    if is_known and not has_outbox:
        return [Submitted(id, "", None) for id in one.ids]
    given = {spec.id for spec in specs}
    ids = map(to_text, one.ids) if is_known else (_id(one, number) for number in range(len(specs)))
    specs = [spec if spec.id else attrs.evolve(spec, id=id) for spec, id in zip(specs, ids, strict=True)]
    yield settling(one.memory)
    one.memory.check_open()
    if has_outbox:
        written: list[Submitted] = yield asking(app, "submit_many", specs, atomic=atomic)
        return written
    try:
        done = yield asking(app, "submit_many", specs, atomic=atomic)
    except BatchRefused as error:
        done = yield from _judged(app, specs, error.items, given)
        if any(item.outcome not in ("duplicate", "not_done") for item in done):
            raise
        rest = [spec for spec, item in zip(specs, done, strict=True) if item.outcome == "not_done"]
        new = iter((yield asking(app, "submit_many", rest, atomic=True)))
        done = [next(new) if item.outcome == "not_done" else item for item in done]
    done = yield from _judged(app, specs, done, given)
    if _are_in(done):
        one.memory.write(step_record.tasks(one.key, one.name, [item.raw_id for item in done]))
    return done


def _key_of_many(specs: list[TaskSpec]) -> bytes:
    return many_key(specs[0].type, [spec.payload for spec in specs])


def _judged(
    app: App, specs: Sequence[TaskSpec], done: Sequence[Submitted], given: set[TaskId | None]
) -> Acts[list[Submitted]]:
    """One that conflicts with itself was submitted by an earlier run, with other headers perhaps. given: ids that the
    user gave, which other tasks may have."""
    judged = []
    for spec, item in zip(specs, done, strict=True):
        if item.outcome == "conflict" and spec.id and item.raw_id == to_bytes("id", spec.id):
            there = (yield asking(app, "get", spec.id, parts=PAYLOAD)) if spec.id in given else spec
            if task_key(there.type, there.payload) == task_key(spec.type, spec.payload):
                item = Submitted(item.raw_id, "duplicate", item.state)
        judged.append(item)
    return judged


def _are_in(done: Sequence[Submitted]) -> bool:
    return all(item.error is None for item in done)
