"""The page of a whole workflow, including the workflows that its tasks have returned."""

from starlette.responses import Response

from tq.client.async_client import AsyncClient
from tq.client.causes import facts_of
from tq.client.models import Explanation
from tq.client.operations.workflows import WorkflowInfo
from tq.client.whole_workflows import afind_workflow
from tq.errors import InvalidState
from tq.model.enums import NO_PARTS
from tq.web.api.tasks import UUID
from tq.web.ui.site import PageRequest
from tq.web.ui.suggestions import suggest_actions
from tq.web.ui.task_graph import TaskGraph
from tq.web.ui.task_names import load_names
from tq.web.ui.workflow_buttons import NESTING_MAX, choose_buttons, find_open_step


async def show_workflow(page: PageRequest) -> Response:
    """Render the outermost workflow around a task or group. Without a record, draw what that item depends on."""
    client, id = page.context.client, UUID.validate("id", page.request.path_params["id"])
    item, graph = await client.get(id, parts=NO_PARTS), TaskGraph(client)
    workflow = await _find_outermost(client, graph, id)
    if workflow is None and item.group:
        item = await graph.read(client.get, item.group, parts=NO_PARTS) or item
    has_last_step = workflow is None or await _has_last_step(client, workflow)
    cause = await _find_cause(client, graph, find_open_step(workflow) if workflow else item.id)
    await graph.add_steps(workflow.steps + workflow.error_handlers if workflow else [item])
    await graph.expand(with_dependencies=workflow is None)
    return page.render(
        "workflow.html",
        progress=workflow.progress if workflow else item,
        buttons=await choose_buttons(client, workflow) if workflow and has_last_step else None,
        has_last_step=has_last_step,
        drawing=await graph.draw(page.site.now_s()),
        cause=cause,
        names=await load_names(client, [cause] if cause else []),
        suggestions=suggest_actions(facts_of(cause), None, is_embedded=page.site.renderer.is_embedded) if cause else [],
    )


async def _find_outermost(client: AsyncClient, graph: TaskGraph, id: str) -> WorkflowInfo | None:
    workflow = None
    for _ in range(NESTING_MAX):
        outer = await graph.read(lambda id: afind_workflow(client, id), id)
        if outer is None or outer.returned_by is None:
            return outer or workflow
        workflow, id = outer, outer.returned_by
    graph.gaps.add("large")
    return workflow


async def _has_last_step(client: AsyncClient, workflow: WorkflowInfo) -> bool:
    """Brokers omit purged steps, but accept only the real last step as the workflow's ID."""
    try:
        await client.workflow(workflow.id)
    except InvalidState:
        return False
    return True


async def _find_cause(client: AsyncClient, graph: TaskGraph, id: str) -> Explanation | None:
    """Return the innermost task that has stopped the step ``id``, or for which that step is waiting."""
    cause = None
    for _ in range(NESTING_MAX):
        explanation = await graph.read(client.explain, id)
        if explanation is None or explanation.facts["state"] == "completed":
            break
        chain = [explanation, *explanation.causes]
        cause = next((item for item in chain if "limit" in item.facts), chain[-1])
        if "returned" in cause.facts:
            inner = await graph.read(client.workflow, cause.facts["returned"], enclosing=True)
            id = find_open_step(inner) if inner else cause.facts["returned"]
        elif "skipped_by" in cause.facts:  # One explanation follows only a few links.
            id = cause.facts["skipped_by"][0]
        else:
            break
    return cause
