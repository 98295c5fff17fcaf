"""API operations that read, cancel and retry a workflow as a whole."""

from typing import Annotated

from tq import limits
from tq.auth.permissions import Permission
from tq.client.operations.groups import GroupInfo
from tq.client.operations.workflows import WorkflowInfo
from tq.client.whole_workflows import afind_workflow, get_root_id
from tq.web.api.operations import endpoint
from tq.web.api.schemas import Boolean
from tq.web.api.tasks import Grace, Id, Seconds, State
from tq.web.request_context import RequestContext

Enclosing = Annotated[bool, Boolean()]


@endpoint("GET", "/workflows/{id}", Permission.SUBMIT | Permission.READ)
async def get_workflow(context: RequestContext, id: Id, enclosing: Enclosing = False) -> GroupInfo:
    """Return a workflow's state, and the number of its tasks in each state.

    ``id`` is the ID of a submitted workflow, which is that of its last step, or of a task that returns a workflow. With
    ``enclosing``, the ID of any step or member selects the workflow to which it belongs.
    """
    return (await _find(context, id, enclosing)).progress


@endpoint("POST", "/workflows/{id}/cancel", Permission.SUBMIT, "tq cancel --workflow {id}")
async def cancel_workflow(
    context: RequestContext, id: Id, grace: Grace = limits.CANCEL_GRACE_MS_DEFAULT / 1000, enclosing: Enclosing = False
) -> State:
    """Cancel a workflow's unfinished steps and its error handlers, except the tasks that other callers share.

    Running tasks have ``grace`` seconds to stop. With ``enclosing``, ``id`` can be that of any step or member. The
    response has the ID and state of the last step, or of the task that has returned the workflow.
    """
    root = get_root_id(await _find(context, id, enclosing))
    return State(root, await context.client.cancel_workflow(root, grace=grace))


@endpoint("POST", "/workflows/{id}/retry", Permission.OPERATE, "tq retry --workflow {id}")
async def retry_workflow(context: RequestContext, id: Id, delay: Seconds = 0, enclosing: Enclosing = False) -> State:
    """Resume a failed or cancelled workflow, and restore its error handlers. Completed tasks do not run again.

    The request first waits for cancelled steps to stop. With ``enclosing``, ``id`` can be that of any step or member.
    The response has the ID and state of the last step, or of the task that has returned the workflow. The API key also
    needs the ``read`` or ``submit`` permission.
    """
    root = get_root_id(await _find(context, id, enclosing))
    return State(root, await context.client.retry_workflow(root, delay=delay))


async def _find(context: RequestContext, id: str, enclosing: bool) -> WorkflowInfo:
    return await (afind_workflow(context.client, id) if enclosing else context.client.workflow(id))
