"""Decides which actions on a whole workflow the page of a task or group offers."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import anyio
import attrs

from tq.client.async_client import AsyncClient
from tq.client.whole_workflows import afind_workflow, count_unfinished, get_root_id
from tq.errors import TqError

LOOKUP_TIMEOUT_S: Final = 3.0


@attrs.frozen
class WorkflowButtons:
    root_id: str
    task_count: int
    can_cancel: bool
    can_retry: bool


async def load_buttons(client: AsyncClient, id: str) -> WorkflowButtons | None:
    """Return the actions for the workflow of a task or group, or None if it has none that the visitor may read.

    The page is useful without these buttons, so it is also rendered if the lookup fails or takes too long.
    """
    with anyio.move_on_after(LOOKUP_TIMEOUT_S), suppress(TqError):
        workflow = await afind_workflow(client, id)
        progress, handlers = workflow.progress, workflow.error_handlers
        # The broker presents any single task as a workflow, because it may return one later.
        if progress.total > 1 or len(workflow.steps) > 1 or handlers or workflow.returned_by:
            return WorkflowButtons(
                root_id=get_root_id(workflow),
                task_count=progress.total,
                can_cancel=progress.state == "running" or count_unfinished(progress.members) > 0,
                can_retry=progress.state in ("dead", "cancelled"),
            )
    return None
