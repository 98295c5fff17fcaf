"""Decides which actions on a whole workflow the page of a task or group offers."""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import anyio
import attrs

from tq.client.async_client import AsyncClient
from tq.client.models import Explanation, TaskInfo
from tq.client.operations.workflows import WorkflowInfo
from tq.client.whole_workflows import afind_workflow, count_unfinished
from tq.errors import InvalidState, NotFound, PermissionDenied, TqError
from tq.web.overview import gather

LOOKUP_TIMEOUT_S: Final = 3.0
NESTING_MAX: Final = 16


@attrs.frozen
class WorkflowButtons:
    can_cancel: bool
    can_retry: bool
    is_returned: bool
    is_failure_purged: bool = False  # It has stopped at tasks that were deleted, so no retry can complete it.
    outer_id: str | None = None  # The task to retry instead, because its own workflow has failed with this one.


async def load_buttons(client: AsyncClient, id: str) -> WorkflowButtons | None:
    """Return the actions for the workflow of a task or group, or None if it has none that the visitor may read.

    The page is useful without these buttons, so it is also rendered if the lookup fails or takes too long.
    """
    with anyio.move_on_after(LOOKUP_TIMEOUT_S), suppress(TqError):
        workflow = await afind_workflow(client, id)
        progress, handlers = workflow.progress, workflow.error_handlers
        # The broker presents any single task as a workflow, because it may return one later.
        if progress.total > 1 or len(workflow.steps) > 1 or handlers or workflow.returned_by:
            buttons = await choose_buttons(client, workflow)
            outer_id = await _find_outermost_failed(client, workflow) if buttons.can_retry else None
            return attrs.evolve(buttons, outer_id=outer_id)
    return None


async def find_outer_workflows(client: AsyncClient, tasks: Sequence[TaskInfo]) -> dict[str, TaskInfo]:
    """Return the ``outer_id`` of each workflow that a retry of ``tasks`` would leave dead, with one of its tasks."""
    found = await gather(*[partial(load_buttons, client, task.id) for task in tasks])
    ids = {task.id for task in tasks}
    return {
        buttons.outer_id: task
        for task, buttons in zip(tasks, found, strict=True)
        if buttons and buttons.outer_id and buttons.outer_id not in ids
    }


async def choose_buttons(client: AsyncClient, workflow: WorkflowInfo) -> WorkflowButtons:
    progress = workflow.progress
    has_stopped = progress.state in ("dead", "cancelled")
    is_lost = has_stopped and await _has_purged_failure(client, workflow)
    return WorkflowButtons(
        can_cancel=progress.state == "running" or count_unfinished(progress.members) > 0,
        can_retry=has_stopped and not is_lost,
        is_returned=workflow.returned_by is not None,
        is_failure_purged=is_lost,
    )


def find_open_step(workflow: WorkflowInfo) -> str:
    """Return the ID of the first step that the workflow has not passed, or else of the last one."""
    for step in workflow.steps:
        if step.state != "completed" and not (step.ended and step.id in workflow.tolerant_groups):
            return step.id
    return workflow.id


def is_failure_purged(explanation: Explanation) -> bool:
    """Return whether a task or group has failed because of tasks that were then deleted."""
    return any("is_failure_purged" in item.facts for item in (explanation, *explanation.causes))


async def _has_purged_failure(client: AsyncClient, workflow: WorkflowInfo) -> bool:
    with suppress(NotFound, PermissionDenied):
        return is_failure_purged(await client.explain(find_open_step(workflow)))
    return False


async def _find_outermost_failed(client: AsyncClient, workflow: WorkflowInfo) -> str | None:
    id = None
    with suppress(NotFound, InvalidState, PermissionDenied):  # The inner workflows can still be retried.
        for _ in range(NESTING_MAX):
            if (returned_by := workflow.returned_by) is None:
                break
            workflow = await afind_workflow(client, returned_by)
            if workflow.progress.state != "dead":
                break
            id = returned_by
    return id
