"""The rule by which the CLI, the HTTP API and the web UI find a whole workflow from the ID of any of its tasks.

An ID selects the workflow of which it is a step or member. Only a task that belongs to no workflow selects the one that
it returns. Preferring the returned workflow would make an ID's meaning depend on whether its task has run yet.
"""

from collections.abc import Mapping

from tq.errors import InvalidState
from tq.model.enums import FINAL_STATE_NAMES, STATE_NAMES
lazy from tq.client.async_client import AsyncClient
lazy from tq.client.operations.workflows import WorkflowInfo
lazy from tq.client.sync_client import Client


def find_workflow(client: Client, id: str) -> WorkflowInfo:
    """Return the workflow that ``id`` selects. The exceptions are those of ``Client.workflow``."""
    try:
        return client.workflow(id, enclosing=True)
    except InvalidState:
        return client.workflow(id)


async def afind_workflow(client: AsyncClient, id: str) -> WorkflowInfo:
    try:
        return await client.workflow(id, enclosing=True)
    except InvalidState:
        return await client.workflow(id)


def get_root_id(workflow: WorkflowInfo) -> str:
    """Return the ID to cancel or retry. The task that has returned a workflow must stop and resume with its steps."""
    return workflow.returned_by or workflow.id


def count_unfinished(members: Mapping[str, int]) -> int:
    """Sum the unfinished states in the member counts of a group or workflow."""
    return sum(members.get(name, 0) for name in STATE_NAMES if name not in FINAL_STATE_NAMES)
