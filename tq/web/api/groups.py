"""API operations for groups. To cancel, retry, explain or delete a group, pass its ID to the task operations."""

from typing import Annotated

from tq import limits
from tq.auth.permissions import Permission
from tq.client.operations.groups import GroupInfo
from tq.errors import WaitTimeout
from tq.web.api.operations import endpoint
from tq.web.api.schemas import Integer
from tq.web.api.tasks import Cursor, Id, Tasks, Wait, decode_cursor, encode_cursor, translate_cursor_errors
from tq.web.request_context import RequestContext


@endpoint("GET", "/groups/{id}", Permission.SUBMIT | Permission.READ, "tq status {id}")
async def get_group(context: RequestContext, id: Id, wait: Wait = 0) -> GroupInfo:
    """Return a group with the number of members in each state.

    ``wait`` is the maximum number of seconds to wait for the group to finish.
    """
    if wait:
        try:
            await context.wait_for_task(id, wait)
        except WaitTimeout:
            pass  # Return the group in its current state.
    return await context.client.group(id)


@endpoint("GET", "/groups/{id}/members", Permission.SUBMIT | Permission.READ)
async def list_members(
    context: RequestContext,
    id: Id,
    limit: Annotated[int, Integer(1, limits.LIST_TASKS_MAX)] = 100,
    cursor: Cursor = None,
) -> Tasks:
    """List a group's members with their results, in submission order.

    ``step`` is true if a member's result is not part of the group's result. ``members`` is set if the member is itself
    a group.
    """
    with translate_cursor_errors(cursor):
        page = await context.client.group_members(id, limit=limit, cursor=decode_cursor(cursor))
    return Tasks(page.tasks, encode_cursor(page.cursor), page.index)
