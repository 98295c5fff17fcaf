"""Sends the children that a durable task's coroutines submit concurrently, as in ``gather``, in one request.

The first submission *leads*. Others join it while it waits for its start record to be stored, so a lone submission is
not delayed. Each member keeps its own start record, ID and outcome.

The merged request is only a shortcut. A member without a clear acceptance sends its task again by itself, and handles
the response as usual. That cannot create a second task, because the ID is derived from the call.
"""

import sys
import threading
from contextlib import suppress
from functools import partial
from typing import Any

lazy import anyio

from tq.calls.effects import Effect, client_call
from tq.calls.gates import gate_of
from tq.calls.nodes import TaskNode
from tq.client.inheritance import is_cleaning_up
from tq.client.models import Submitted
from tq.client.specs import TaskSpec
from tq.client.sync_client import Client
from tq.durable.operations.effects import yield_to_loop
from tq.durable.operations.interfaces import AnyWorkflow
from tq.durable.operations.operation import DurableOperation
from tq.durable.operations.submit_records import as_parent
from tq.errors import TqError
from tq.util.event_loop import current_loop_library, current_loop_task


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
