"""Passes a web request's ID to its tasks, and to the tasks that those submit.

The ID is one of structlog's context variables, which the worker adds to every line that a task logs.
"""

from collections.abc import Awaitable, Callable
from uuid import uuid4

import attrs
from starlette.requests import Request
from starlette.responses import Response
from structlog.contextvars import bind_contextvars, bound_contextvars, get_contextvars

from tq import ClientMiddleware, Context, Middleware, TaskSpec

HEADER = "x-request-id"


async def assign_request_id(request: Request, call_next: Callable[[Request], Awaitable[Response]]) -> Response:
    request_id = uuid4().hex
    with bound_contextvars(request_id=request_id):
        response = await call_next(request)
    response.headers[HEADER] = request_id
    return response


class SendRequestId(ClientMiddleware):
    volatile_headers = (HEADER,)  # A repeated submission may come from another request.

    def before_submit(self, spec: TaskSpec) -> TaskSpec:
        if request_id := get_contextvars().get("request_id"):
            return attrs.evolve(spec, headers={**(spec.headers or {}), HEADER: request_id})
        return spec


class BindRequestId(Middleware):
    def before(self, ctx: Context) -> None:
        bind_contextvars(request_id=ctx.headers.get(HEADER))
