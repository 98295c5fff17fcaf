"""API operations that complete promises. Over HTTP, the request body is the result."""

from typing import Annotated

import attrs

from tq.auth.permissions import Permission
from tq.client.ids import promise_id, to_text
from tq.client.specs import TaskSpec
from tq.errors import InvalidRequest
from tq.model.enums import PROMISE_KEY_HEADER
from tq.model.task_spec import JSON
from tq.web.api.json_limits import check_containers
from tq.web.api.operations import endpoint
from tq.web.api.responses import dumps, loads
from tq.web.api.schemas import RawBody, SingleLine, String
from tq.web.api.tasks import NAME, Id, RawContent
from tq.web.request_context import RequestContext

Result = Annotated[RawContent, RawBody()]
Error = Annotated[str | None, String(1, 4_000)]
"""The reason for a failure. It is part of the URL, which is limited to 64 KiB, where a character can take 12 bytes."""


@attrs.frozen
class PromiseState:
    """A promise's state after the operation.

    If ``was_awaited`` is false, no task was waiting for the promise: the outcome is early, or it has the wrong name,
    key or queue.
    """

    id: str
    state: str
    was_awaited: bool | None


@endpoint("POST", "/tasks/{id}/complete", Permission.SUBMIT, "tq complete {id} {result}")
async def complete_task(context: RequestContext, id: Id, result: Result, error: Error = None) -> PromiseState:
    """Complete a promise, which is a task that no worker runs.

    The body is the result, and is treated as JSON unless it has another content type. To fail the promise instead, give
    the reason in ``error``. Repeating the same outcome has no effect. A different outcome is a conflict.
    """
    # The ID is passed twice: once for the response, and once to identify the promise.
    return await _settle(context, id, id, result, error)


@endpoint("POST", "/promises/{name}/{key}", Permission.SUBMIT)
async def complete_promise(
    context: RequestContext,
    name: Annotated[str, NAME],
    key: Annotated[str, SingleLine()],
    result: Result,
    queue: Annotated[str, NAME] = "default",
    error: Error = None,
) -> PromiseState:
    """Complete a promise by its name and key, even if no task is waiting for it yet.

    The request otherwise behaves like completing a promise by its ID.
    """
    # The ID is derived from these values, so a waiting task computes the same one. The spec creates a missing promise.
    id = promise_id(queue, name, key)
    spec = TaskSpec(name, queue=queue, id=id, headers={PROMISE_KEY_HEADER: key}, promise=True)
    return await _settle(context, to_text(id), spec, result, error)


async def _settle(
    context: RequestContext, id: str, promise: str | TaskSpec, result: RawContent, error: str | None
) -> PromiseState:
    """Complete a promise with ``result``, or fail it if ``error`` is set.

    ``promise`` is the ID of an existing promise, or a spec from which a missing one is created. ``id`` is the promise's
    ID for the response.
    """
    if error is not None and result.data:
        raise InvalidRequest(
            "a promise cannot have both a result and an error. Send either a result or the error parameter",
            detail={"field": "error"},
        )
    settled = await context.client.settle(promise, result.data, content_type=result.content_type, error=error)
    return PromiseState(id, "completed" if error is None else "dead", settled.was_awaited)


def parse_content(data: bytes, content_type: str) -> RawContent:
    """Parse a promise's result or a signal's value, which is JSON unless it has another content type.

    Raises InvalidRequest if the JSON is malformed.
    """
    if not data:
        return RawContent(b"", "")
    if content_type and content_type.partition(";")[0].strip().lower() != JSON:
        return RawContent(data, content_type)
    check_containers(data)
    try:
        # Normalize the JSON, so that a repeated result has identical bytes.
        return RawContent(dumps(loads(data)), JSON)
    except (ValueError, RecursionError) as error:
        raise InvalidRequest(
            f"the result is not valid JSON: {error}. To send another format, set its content type"
        ) from None
