"""FastAPI and Starlette integration: a lifespan that opens the app's client, and HTTP responses for tq errors.

```python
api = FastAPI(lifespan=lifespan(app))
add_error_handlers(api)

@api.post("/mails", status_code=202)
async def send(mail: Mail) -> dict[str, str]:
    handle = await send_mail.asubmit(mail.to, mail.body)
    return {"task": handle.id}
```

Requires FastAPI or Starlette: ``pip install fastapi``.
"""

import logging
import math
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any, Final

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse

from tq.app.app import App
from tq.errors import TqError

STATUS: Final = {
    "INVALID": 422,
    "TOO_LARGE": 413,
    "NOT_FOUND": 404,
    "CONFLICT": 409,
    "INVALID_STATE": 409,
    "QUEUE_FULL": 429,
    "RATE_LIMITED": 429,
    "BACKPRESSURE": 503,
    "DISK_FULL": 503,
    "NOT_LEADER": 503,
    "UNAVAILABLE": 503,
    "WAIT_TIMEOUT": 504,
    "UNAUTHENTICATED": 401,
    "PERMISSION_DENIED": 403,
}
"""The HTTP status for each error code. Any other code gives 500."""
RETRY_AFTER_S: Final = 1
"""The ``Retry-After`` value for errors that specify no delay."""
_LOG_LEVELS: Final = {
    404: logging.DEBUG,
    504: logging.DEBUG,
    409: logging.WARNING,
    413: logging.WARNING,
    422: logging.WARNING,
    429: logging.WARNING,
}
"""The log level for each status that a site's visitors can cause. Any other status is logged as an error."""

Lifespan = Callable[[Any], AbstractAsyncContextManager[Any]]


def lifespan(app: App, inner: Lifespan | None = None) -> Lifespan:
    """Return a FastAPI or Starlette lifespan that keeps the app's asynchronous client open while the server runs.

    Args:
        app: The tq app whose tasks your routes submit.
        inner: Your own lifespan, if you have one. It runs while the client is open. If it yields a mapping, your
            routes can read the items from ``request.state``.

    Example:
        ```python
        api = FastAPI(lifespan=lifespan(app))
        ```
    """

    @asynccontextmanager
    async def run(api: Any) -> AsyncIterator[Mapping[str, Any] | None]:
        async with app:
            if inner is None:
                yield None
            else:
                async with inner(api) as state:
                    # `inner` can return any context manager, such as a pool, but Starlette accepts only a mapping.
                    yield state if isinstance(state, Mapping) else None

    return run


def add_error_handlers(api: Starlette) -> None:
    """Register a handler that converts an uncaught ``TqError`` into an HTTP error response.

    The response has a matching status, such as 404 for ``NotFound``, 429 for ``QueueFull`` or 503 for
    ``BrokerUnavailable``, and 500 for errors without a match. The body is an RFC 9457 problem document with the error's
    ``code`` and ``retryable`` flag. Responses with status 429 or 503 include a ``Retry-After`` header. The
    error is logged on ``tq.fastapi``.

    Args:
        api: The FastAPI or Starlette application.
    """
    api.add_exception_handler(TqError, _handle_error)


async def _handle_error(_request: Request, error: Exception) -> JSONResponse:
    """Convert a ``TqError`` to an RFC 9457 problem response, with ``Retry-After`` if the caller should wait."""
    assert isinstance(error, TqError)
    status = STATUS.get(error.code, 500)
    # Starlette does not log an exception that has a handler.
    logging.getLogger("tq.fastapi").log(
        _LOG_LEVELS.get(status, logging.ERROR), "tq: a request failed with %s: %s", type(error).__name__, error.message
    )
    retry_after_s = RETRY_AFTER_S if error.retry_after is None and status in (429, 503) else error.retry_after
    headers = {} if retry_after_s is None else {"Retry-After": str(max(1, math.ceil(retry_after_s)))}
    problem = {
        "type": "about:blank",
        "title": type(error).__name__,
        "status": status,
        "detail": error.message,
        "code": error.code,
        "retryable": error.retryable,
    }
    return JSONResponse(problem, status, headers, media_type="application/problem+json")
