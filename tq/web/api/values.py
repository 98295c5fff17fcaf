"""The API operation that reads a task's stored values."""

from typing import Annotated, Final

from tq.auth.permissions import Permission
from tq.client.operations.values import TaskValues
from tq.web.api.operations import endpoint
from tq.web.api.schemas import Integer
from tq.web.api.tasks import Id, Wait
from tq.web.request_context import RequestContext

VERSION_MAX: Final = (1 << 53) - 1  # The largest integer that JavaScript represents exactly.


@endpoint("GET", "/tasks/{id}/values", Permission.SUBMIT | Permission.READ, "tq values {id}")
async def get_task_values(
    context: RequestContext, id: Id, after: Annotated[int, Integer(0, VERSION_MAX)] = 0, wait: Wait = 0
) -> TaskValues:
    """Return a task's stored values and its state.

    To follow the values, pass the previous response's ``version`` as ``after``. ``wait`` is the maximum number of
    seconds to wait for a newer value, or for the task to finish.
    """
    client = await context.get_long_poll_client() if wait else context.client
    return await client.task_values(id, after=after, wait=wait)
