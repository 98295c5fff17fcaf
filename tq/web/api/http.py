"""Requests of ``/api/v1``: read by the table, done by a client with the caller's key, answered as JSON."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack
from typing import Any, Final
from urllib.parse import parse_qs, quote

import attrs
import structlog
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route

from tq.auth import api_keys
from tq.client.async_client import AsyncClient
from tq.client.specs import CONTENT_TYPE_DEFAULT
from tq.errors import InternalError, InvalidRequest, NotFound, TqError
from tq.system import Clock
from tq.web.api import task_stream
from tq.web.api.decompress import WrongMediaType, read_body
from tq.web.api.event_stream import FeedRegistry
from tq.web.api.idempotency import apply_idempotency_key
from tq.web.api.openapi import IDEMPOTENCY_KEY_CHARS_MAX, JSON_TYPE, PROBLEM_TYPE, STREAM_TYPE, build_document
from tq.web.api.operations import Operation
from tq.web.api.promises import parse_result
from tq.web.api.responses import build_problem, dumps, get_retry_after_s, loads, to_json_value
from tq.web.api.routes import API_PREFIX, OPERATIONS
from tq.web.api.schemas import String, Validator, check_names
from tq.web.api.tasks import EVENT_ID, TASK, EventSubscription, RawContent, parse_event_id
from tq.web.client_pool import ClientPool
from tq.web.csrf import SAFE_METHODS, CsrfGuard
from tq.web.login import LoginCookies
from tq.web.request_context import RequestContext

PROMISE_PATH: Final = "/promises/{name}/{key}"
FORM_TYPE: Final = "application/x-www-form-urlencoded"
FORM_FIELDS_MAX: Final = 100
IDEMPOTENCY_KEY: Final = String(1, IDEMPOTENCY_KEY_CHARS_MAX, "[!-~]+", "printable ASCII without spaces")
UNTRUSTED_CONTENT_HEADERS: Final = {
    "Content-Disposition": "attachment",
    "X-Content-Type-Options": "nosniff",
    "Content-Security-Policy": "default-src 'none'; sandbox",
}
"""Who submits tasks must not write pages of ours."""


class HttpApi:
    def __init__(
        self,
        clients: ClientPool,
        feeds: FeedRegistry,
        logins: LoginCookies,
        guard: CsrfGuard,
        clock: Clock,
        path_prefix: str,
    ) -> None:
        self._clients = clients
        self._feeds = feeds
        self.logins = logins
        self._clock = clock
        self._csrf_guard = guard
        self._openapi_document = dumps(build_document(path_prefix))

    def build_routes(self) -> list[Route]:
        by_path: dict[str, dict[str, Operation]] = {}
        for operation in OPERATIONS:
            by_path.setdefault(API_PREFIX + operation.path, {})[operation.method] = operation
        return [
            Route(f"{API_PREFIX}/openapi.json", self._serve_openapi),
            *(self._build_route(path, operations, by_path) for path, operations in by_path.items()),
        ]

    def _build_route(
        self, path: str, operations: dict[str, Operation], all_paths: Mapping[str, Mapping[str, object]]
    ) -> Route:
        async def endpoint(request: Request) -> Response:
            if request.url.path != path and request.url.path in all_paths:  # /tasks/cancel is no task
                raise HTTPException(405, headers={"Allow": ", ".join(all_paths[request.url.path])})
            return await self._handle(operations["GET" if request.method == "HEAD" else request.method], request)

        if path.endswith(PROMISE_PATH):  # the last part of it, so it may have slashes
            path = f"{path.removesuffix('}')}:path}}"
        return Route(path, endpoint, methods=list(operations))

    async def _serve_openapi(self, _request: Request) -> Response:
        return Response(self._openapi_document, media_type=JSON_TYPE)

    async def _handle(self, operation: Operation, request: Request) -> Response:
        try:
            self._csrf_guard.check(request.method, request.headers)
            key = self.get_credential(request)
            arguments = await read_arguments(operation, request)
            async with AsyncExitStack() as stack:
                context = await self.open_context(stack, key, request)
                context, is_known = await apply_idempotency_key(context, key, operation, arguments)
                found = await operation.handler(context, **arguments)
            if isinstance(found, EventSubscription):
                last = request.headers.get("last-event-id")  # of a stream that broke: newer than what the address says
                after = found.after if last is None else parse_event_id(EVENT_ID.validate("Last-Event-ID", last))
                return build_stream_response(await self._feeds.open((key, attrs.evolve(found, after=None)), after))
            if isinstance(found, task_stream.PartStream):
                return build_stream_response(task_stream.stream_events(found, self._clients, key))
            return build_response(operation, found, is_repeat=is_known)
        except TqError as error:
            return build_error_response(error)

    def check_page_request(self, request: Request) -> None:
        """Of a page, which is for nobody else's scripts. Raises TqError: a browser sends it for somebody else."""
        self._csrf_guard.check(request.method, request.headers, is_page=True)

    def now_s(self) -> float:
        """Epoch seconds."""
        return self._clock.wall_ms() / 1000

    def get_credential(self, request: Request) -> str | None:
        """Return the API key of the request, or the login that its cookie contains."""
        is_strange = self._csrf_guard.is_allowed_origin(request.headers) and not self._csrf_guard.is_same_origin(
            request.headers
        )
        login = (
            None if is_strange else self.logins.find_login(request.cookies)
        )  # which was not given to the scripts of others
        key = api_keys.parse_bearer(request.headers.get("authorization", "").encode("latin-1"))
        if key is not None and (login is None or key.startswith(api_keys.PREFIX)):
            return key
        return login  # also behind proxies that have logins, and tokens, of their own

    async def open_context(self, stack: AsyncExitStack, key: str | None, request: Request) -> RequestContext:
        address = request.client.host if request.client else ""
        kept = await stack.enter_async_context(self._clients.borrow(key, address))

        async def patient() -> AsyncClient:
            return (await stack.enter_async_context(self._clients.borrow(key, address, long_poll=True))).client

        async def left() -> None:
            while (await request.receive())["type"] != "http.disconnect":
                pass

        idempotency_key = request.headers.get("idempotency-key")
        if idempotency_key is not None:
            idempotency_key = IDEMPOTENCY_KEY.validate("Idempotency-Key", unquote_header(idempotency_key))
        if request.method not in SAFE_METHODS:
            stack.callback(kept.cache.clear)
        return RequestContext(kept.client, patient, idempotency_key, left, kept.cache)


def build_stream_response(events: AsyncIterator[bytes]) -> Response:
    return StreamingResponse(events, media_type=STREAM_TYPE, headers={"X-Accel-Buffering": "no"})


def build_response(operation: Operation, found: Any, *, is_repeat: bool) -> Response:
    if found is None:
        return Response(status_code=204)
    if isinstance(found, RawContent):
        return Response(found.data, headers={**UNTRUSTED_CONTENT_HEADERS, **build_content_headers(found.content_type)})
    return Response(
        dumps(to_json_value(found)), 200 if is_repeat else operation.get_status(found), media_type=JSON_TYPE
    )


def build_content_headers(content_type: str) -> dict[str, str]:
    """Headers that say what bytes are. Who made them has called them as he liked: of that, what a header can have."""
    kind = _MEDIA_TYPE.match(content_type)
    if kind is None:
        return {"Content-Type": CONTENT_TYPE_DEFAULT}
    parameters = _PARAMETER.findall(content_type, kind.end())
    sent = [f"; {name}={value}" for name, value in parameters if value.isascii() and value.isprintable()]
    headers = {"Content-Type": kind[0] + "".join(sent)}
    names = [unquote_header(value) for name, value in parameters if name.lower() == "name"]
    if names:
        headers["Content-Disposition"] = f"attachment; filename*=UTF-8''{quote(names[0], safe='')}"
    return headers


_TOKEN: Final = r"[\w!#$%&'*+.^`|~-]+"
_MEDIA_TYPE: Final = re.compile(f"{_TOKEN}/{_TOKEN}", re.ASCII)
_PARAMETER: Final = re.compile(rf';\s*({_TOKEN})=("(?:[^"\\]|\\.)*"|[^\s;"]+)', re.ASCII)


def unquote_header(text: str) -> str:
    """Of a text that may be written as headers have it, with quotes around."""
    text = text.strip()
    return re.sub(r"\\(.)", r"\1", text[1:-1]) if len(text) > 1 and text[0] == text[-1] == '"' else text


def build_error_response(error: TqError) -> Response:
    status, found = build_problem(error)
    headers = {"Cache-Control": "no-store"}  # The response to a crash does not pass through the middleware.
    after = get_retry_after_s(error)
    if after is not None:
        headers["Retry-After"] = str(after)
    if status == 401:
        headers["WWW-Authenticate"] = "Bearer"
    return Response(dumps(found), status, headers, PROBLEM_TYPE)


# ---- reading -----------------------------------------------------------------------------------------


async def read_arguments(operation: Operation, request: Request) -> dict[str, Any]:
    """The arguments. Raises InvalidRequest, PayloadTooLarge."""
    query: dict[str, list[str]] = {}
    for name, text in request.query_params.multi_items():
        query.setdefault(name, []).append(text)
    body = await read_body(request)
    path: Mapping[str, str] = request.path_params
    if operation.name == "submit_tasks" and "type" in query:
        return {"body": _parse_raw_task(query, body, request.headers.get("content-type"))}
    if operation.raw_body_parameter is not None:
        return {
            **operation.parse_request(path, query, None),
            operation.raw_body_parameter: _parse_result_body(body, request),
        }
    return operation.parse_request(path, query, _parse_json_body(body, request))


def _parse_result_body(body: bytes, request: Request) -> RawContent:
    """Raises InvalidRequest."""
    media_type = request.headers.get("content-type", "")
    is_form = media_type.partition(";")[0].strip().lower() == FORM_TYPE  # as curl calls everything
    return parse_result(body, "" if is_form else media_type)


def _parse_json_body(body: bytes, request: Request) -> Any:
    if not body:
        return None
    media_type = request.headers.get("content-type", JSON_TYPE).partition(";")[0].strip().lower()
    if media_type != JSON_TYPE and not media_type.endswith("+json"):
        raise WrongMediaType(
            f"unsupported Content-Type {media_type[:100]!r}. Send JSON with `Content-Type: {JSON_TYPE}`"
        )
    try:
        found = loads(body)
    except (ValueError, RecursionError) as error:
        raise InvalidRequest(f"the request body is not valid JSON: {error}") from None
    if found is None:  # else it would pass for no document at all
        raise InvalidRequest("the request body is null. Send a JSON object, or omit the body", detail={"field": "body"})
    return found


def _parse_raw_task(query: Mapping[str, Sequence[str]], body: bytes, content_type: str | None) -> Any:
    """The body is the payload as it is, and its fields stand in the query."""
    kinds: dict[str, Validator] = {
        n: kind for n, kind in TASK.validators.items() if not n.startswith(("payload", "content"))
    }
    check_names(kinds, ["type"], query)
    fields = {name: kinds[name].parse(name, texts) for name, texts in query.items()}
    if content_type is not None:
        fields["content_type"] = TASK.validators["content_type"].validate("Content-Type", content_type)
    return TASK.factory(payload_base64=body, **fields)


async def read_form(request: Request) -> dict[str, list[str]]:
    """Return the fields of an HTML form, including empty ones. Raises InvalidRequest, PayloadTooLarge."""
    text = (await read_body(request)).decode("utf-8", "replace")
    try:
        return parse_qs(text, keep_blank_values=True, max_num_fields=FORM_FIELDS_MAX)
    except ValueError:
        raise InvalidRequest(f"the form has too many fields: the limit is {FORM_FIELDS_MAX}") from None


def build_routing_error(error: Exception) -> Response:
    """No such path, or not with this method."""
    assert isinstance(error, HTTPException)
    if error.status_code == 405:
        told: TqError = WrongMethod(
            "this path does not support the request's HTTP method. The Allow header lists the supported methods"
        )
    else:
        told = NotFound(f"no API endpoint exists at this path. {API_PREFIX}/openapi.json lists all endpoints")
    answer = build_error_response(told)
    answer.headers.update(error.headers or {})
    return answer


class WrongMethod(InvalidRequest):
    status = 405


def log_internal_error(error: Exception) -> TqError:
    """A bug of ours: the log has its traceback."""
    structlog.get_logger("tq.web").error("http request failed", exc_info=error)
    return InternalError("the request failed because of a bug in tq. The traceback is in the log of `tq web`")
