"""API operations that send signals to tasks."""

from typing import Annotated, Any

from tq.auth.permissions import Permission
from tq.client.operations.signals import Signalled
from tq.client.specs import TaskSpec, Unique
from tq.errors import InvalidRequest
from tq.web.api.operations import endpoint
from tq.web.api.promises import Result, parse_content
from tq.web.api.schemas import AnyJson, Base64, SingleLine
from tq.web.api.tasks import CONTENT_TYPE, NAME, TASK, Id, encode_json
from tq.web.request_context import RequestContext

Key = Annotated[str | None, SingleLine()]


@endpoint("POST", "/tasks/{id}/signals/{name}", Permission.SUBMIT, "tq signal {id} {name} {value}")
async def signal_task(
    context: RequestContext, id: Id, name: Annotated[str, NAME], value: Result, idempotency_key: Key = None
) -> Signalled:
    """Send a signal to an unfinished task.

    The body is the signal's value, and is treated as JSON unless it has another content type. A signal whose
    ``idempotency_key`` was already used for this task and name is dropped.
    """
    return await context.client.signal(
        id, name, value.data, content_type=value.content_type, idempotency_key=idempotency_key
    )


@endpoint("POST", "/signals/{name}", Permission.SUBMIT)
async def send_signal(
    context: RequestContext,
    name: Annotated[str, NAME],
    value: Annotated[Any, AnyJson()] = None,
    value_base64: Annotated[bytes | None, Base64()] = None,
    content_type: Annotated[str | None, CONTENT_TYPE] = None,
    unique: Key = None,
    start: Annotated[TaskSpec | None, TASK] = None,
    idempotency_key: Key = None,
) -> Signalled:
    """Send a signal to the task that holds a unique key.

    Give either the key in ``unique``, or a task with a unique key in ``start``. The task in ``start`` is submitted
    first, unless an unfinished task already holds its key. Instead of the JSON ``value``, you can send
    ``value_base64``, which is treated as JSON unless it has another ``content_type``.
    """
    to = start if unique is None else Unique(unique)
    if to is None or (unique is not None and start is not None):
        raise InvalidRequest("a signal needs exactly one of unique and start", detail={"field": "unique"})
    if value is not None and (value_base64 is not None or content_type is not None):
        raise InvalidRequest("value cannot be combined with value_base64 or content_type", detail={"field": "value"})
    content = parse_content(encode_json(value) if value_base64 is None else value_base64, content_type or "")
    return await context.client.signal(
        to, name, content.data, content_type=content.content_type, idempotency_key=idempotency_key
    )
