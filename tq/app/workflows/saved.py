"""The handle that ``App.workflow`` restores from the broker's record of a workflow."""

from __future__ import annotations

from typing import Any

from tq.app.handle import TaskHandle
from tq.app.workflows.handles import GroupHandle, WorkflowHandle
from tq.calls.effects import Effects, client_call
from tq.calls.interfaces import AppInterface
from tq.client.ids import TaskId, to_bytes
from tq.client.models import Submitted, TaskInfo
from tq.client.operations.outbox_search import unless_in_outbox
from tq.client.operations.workflows import WorkflowInfo
from tq.client.sync_client import Client
from tq.util.seconds import Seconds


def restore_workflow(app: AppInterface, id: TaskId) -> Effects[WorkflowHandle[Any]]:
    def read() -> Effects[WorkflowInfo]:
        return (yield from client_call(app, Client.workflow, id))

    info = yield from unless_in_outbox(to_bytes("id", id), read)

    def to_handle(part: TaskInfo) -> TaskHandle[Any]:
        submitted = Submitted(to_bytes("id", part.id), "", None)
        if part.members is None:
            return TaskHandle(app, submitted, app.decode)
        return GroupHandle(app, submitted, app.decode, [], [], info.tolerant_groups.get(part.id, "stop"))

    steps, handlers = list(map(to_handle, info.steps)), list(map(to_handle, info.error_handlers))
    return SavedWorkflowHandle(app, Submitted(to_bytes("id", info.id), "", None), app.decode, steps, handlers)


class SavedWorkflowHandle(WorkflowHandle[Any]):
    """A handle that was built from the broker's record, and whose ID may be that of the task that has returned it."""

    __slots__ = ()

    def _cancel(self, wait: Seconds | None, grace: Seconds | None) -> Effects[str]:
        return (yield from client_call(self.app, Client.cancel_workflow, self.id, wait=wait, grace=grace))

    def _retry(self, delay: Seconds, *, out_of_order: bool = False) -> Effects[str]:
        if out_of_order:
            return (yield from self._retry_steps(delay, out_of_order=True))
        return (yield from client_call(self.app, Client.retry_workflow, self.id, delay=delay))

    def result_from(self, info: TaskInfo, timeout: Seconds | None = None) -> Effects[Any]:
        last = self.steps[-1]
        if not isinstance(last, GroupHandle):
            return (yield from super().result_from(info, timeout))
        whole: GroupHandle[Any] = GroupHandle(self.app, self._submitted, self._decode, self.steps, [], last.failed)
        return (yield from whole.result_from(info, timeout))
