"""API operations that change a queued task's due time or priority."""

from typing import Annotated

import attrs

from tq import limits
from tq.auth.permissions import Permission
from tq.client.specs import Unique
from tq.web.api.operations import endpoint
from tq.web.api.schemas import Integer, Number, SingleLine
from tq.web.api.tasks import TIMESTAMP, Id, State
from tq.web.request_context import RequestContext

Delay = Annotated[float | None, Number()]
NotBefore = Annotated[float | None, TIMESTAMP]
Priority = Annotated[int | None, Integer(limits.PRIORITY_MIN, limits.PRIORITY_MAX)]


@attrs.frozen
class UniqueTaskState:
    """The state of the task that holds a unique key."""

    unique: str
    state: str


@endpoint("POST", "/tasks/{id}/update", Permission.SUBMIT, "tq update {id} --delay {delay}")
async def update_task(
    context: RequestContext, id: Id, delay: Delay = None, not_before: NotBefore = None, priority: Priority = None
) -> State:
    """Change the due time or the priority of a scheduled or pending task.

    ``delay`` counts from now, and 0 runs the task now. It cannot be combined with ``not_before``. A rejected update
    changes nothing.
    """
    return State(id, await context.client.update(id, delay=delay, not_before=not_before, priority=priority))


@endpoint("POST", "/tasks/update", Permission.SUBMIT, "tq update --unique {unique} --delay {delay}")
async def update_unique_task(
    context: RequestContext,
    unique: Annotated[str, SingleLine()],
    delay: Delay = None,
    not_before: NotBefore = None,
    priority: Priority = None,
) -> UniqueTaskState:
    """Change the due time or the priority of the scheduled or pending task that holds a unique key."""
    state = await context.client.update(Unique(unique), delay=delay, not_before=not_before, priority=priority)
    return UniqueTaskState(unique, state)
