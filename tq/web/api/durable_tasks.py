"""API operations that list durable tasks and resolve paused ones."""

from typing import Annotated

import attrs

from tq import limits
from tq.auth.permissions import Permission
from tq.client.operations.durable_tasks import ResolutionAction, Resolved
from tq.client.task_records import TaskInfo
from tq.model.divergence import ACTIONS
from tq.model.enums import DURABLE_STATUSES
from tq.web.api.operations import endpoint
from tq.web.api.schemas import Boolean, Choice, Integer, String
from tq.web.api.tasks import NAME, UUID, Id
from tq.web.request_context import RequestContext


@attrs.frozen
class DurableTasks:
    """A page of durable tasks, newest first. Pass ``next`` as ``cursor`` to get the next page. It is null on the last
    page. ``counts`` has the number of tasks with each status, if it was requested.
    """

    items: list[TaskInfo]
    next: str | None
    counts: dict[str, int] | None


@endpoint("GET", "/durable-tasks", Permission.READ)
async def list_durable_tasks(
    context: RequestContext,
    status: Annotated[str | None, Choice(*DURABLE_STATUSES)] = None,
    queue: Annotated[str | None, NAME] = None,
    type: Annotated[str | None, NAME] = None,
    limit: Annotated[int, Integer(1, limits.LIST_TASKS_MAX)] = 100,
    cursor: Annotated[str | None, UUID] = None,
    counts: Annotated[bool, Boolean()] = False,
) -> DurableTasks:
    """List the unfinished tasks that have a step history, newest first.

    Listing paused tasks is cheap. For other statuses and for ``counts``, the broker scans all retained tasks.
    """
    page = await context.client.durable_tasks(status, queue=queue, type=type, limit=limit, cursor=cursor, counts=counts)
    return DurableTasks(page.tasks, page.cursor, page.counts)


@endpoint("POST", "/tasks/{id}/resolve", Permission.OPERATE, "tq resolve {id} {action}")
async def resolve_task(
    context: RequestContext,
    id: Id,
    action: Annotated[ResolutionAction, Choice(*ACTIONS)],
    call: Annotated[str | None, String(1, limits.NAME_CHARS_MAX)] = None,
    position: Annotated[int | None, Integer(0, limits.STEP_LOG_ROWS_END)] = None,
    all_alike: Annotated[bool, Boolean()] = False,
    allow_repeat: Annotated[bool, Boolean()] = False,
) -> Resolved:
    """Continue a durable task that is paused because its code no longer matches its step history.

    ``call`` selects one of the held calls. If you give the ``position`` from the task's ``divergence``, the request
    fails if the task has since paused elsewhere. ``all_alike`` also resolves the other tasks with the same divergence.
    An action that may run a recorded step again is a conflict unless you set ``allow_repeat``. The API key also needs
    the ``read`` permission.
    """
    return await context.client.resolve(
        id, action, call=call, position=position, all_alike=all_alike, allow_repeat=allow_repeat
    )
