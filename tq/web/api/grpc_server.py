"""The same operations by gRPC, for programs that have a client made from ``tq.proto``.

A call is a request of HTTP in other words: the same table says what may be given, the caller's own
key goes to the brokers, and they decide. When its deadline passes, or its caller gives it up,
grpcio cancels it, and so the client under it.

grpcio opens its port itself. It cannot take a socket that the broker holds, so this does not wait for a first visitor
as the page does. Browsers cannot speak gRPC: nothing here needs the checks of ``web/csrf.py``.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, aclosing, asynccontextmanager
from functools import partial
from typing import Any, Final
from urllib.parse import unquote

import anyio
import attrs
import grpc
import grpc.aio
import structlog
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection

from tq import limits
from tq.client.async_client import AsyncClient
from tq.errors import ConfigError, TqError
from tq.system import Clock
from tq.util import user_files
from tq.web import certificates
from tq.web.api import protobuf
from tq.web.api.operations import BODY, Operation
from tq.web.api.promises import parse_result
from tq.web.api.responses import build_problem, get_retry_after_s
from tq.web.api.routes import OPERATIONS_BY_NAME
from tq.web.api.schemas import Nullable, validate_fields
from tq.web.api.task_stream import PartStream
from tq.web.api.tasks import EventSubscription
from tq.web.client_pool import ClientFactory, ClientPool
from tq.web.proxies import TrustedProxies
from tq.web.request_context import RequestContext

SHUTDOWN_GRACE_S: Final = 2.0
CALLS_MAX: Final = 10_000
MESSAGE_BYTES_MAX: Final = limits.BATCH_BYTES_MAX + limits.MIB
"""A batch, and what stands around it."""
ERROR_CHARS_MAX: Final = 300
"""Of an error: clients take 8 KiB of metadata, and a character may need 12 bytes there."""
PING_MS: Final = 30_000
KEEPALIVE_OPTIONS: Final = (
    ("grpc.keepalive_time_ms", PING_MS),
    ("grpc.keepalive_timeout_ms", PING_MS),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.http2.max_ping_strikes", 0),
)
"""Balancers forget quiet connections, after a minute or so: both sides may ask as often as they like."""
STATUS_CODES: Final = {
    400: grpc.StatusCode.INVALID_ARGUMENT,
    401: grpc.StatusCode.UNAUTHENTICATED,
    403: grpc.StatusCode.PERMISSION_DENIED,
    404: grpc.StatusCode.NOT_FOUND,
    409: grpc.StatusCode.FAILED_PRECONDITION,
    413: grpc.StatusCode.INVALID_ARGUMENT,
    429: grpc.StatusCode.RESOURCE_EXHAUSTED,
    501: grpc.StatusCode.UNIMPLEMENTED,
    503: grpc.StatusCode.UNAVAILABLE,
}
"""By the status of HTTP; all others are INTERNAL."""
ServicerContext = Any
"""Of grpcio, which has no types."""


class GrpcServer:
    """Of the running event loop."""

    def __init__(
        self,
        address: str,
        pair: tuple[str, str] | None,
        new_client: ClientFactory,
        proxies: TrustedProxies,
        clock: Clock,
    ) -> None:
        """pair: files of a certificate and its key; None: plain text. Raises ConfigError: the
        address or the certificate cannot be used."""
        self._create_client = new_client
        self._proxies = proxies
        self._clock = clock
        self._server = grpc.aio.server(
            options=[
                ("grpc.so_reuseport", 0),  # a taken port must be noticed
                ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
                ("grpc.max_send_message_length", -1),
                *KEEPALIVE_OPTIONS,
            ],
            maximum_concurrent_rpcs=CALLS_MAX,
        )
        try:
            if pair is None:
                self._server.add_insecure_port(address)
            else:
                self._server.add_secure_port(address, _load_credentials(*pair))
        except RuntimeError as error:
            raise ConfigError(
                f"cannot listen for gRPC on {address}: the port is in use, or the address does not belong to this "
                "machine. Choose another address"
            ) from error

    async def run(self) -> None:
        """Until cancelled."""
        async with anyio.create_task_group() as tasks:
            pool = DescriptorPool()
            service = protobuf.load_service(pool)
            clients = ClientPool(self._create_client, self._clock, tasks)
            handlers = _build_handlers(service.methods, partial(_open_context, clients, self._proxies))
            self._server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(service.full_name, handlers),))
            names = (service.full_name, health.SERVICE_NAME, reflection.SERVICE_NAME)
            alive = health.aio.HealthServicer()
            for name in names:  # "" for the server as a whole has it from the beginning
                await alive.set(name, health_pb2.HealthCheckResponse.SERVING)
            health_pb2_grpc.add_HealthServicer_to_server(alive, self._server)
            reflection.enable_server_reflection(names, self._server, pool)
            await self._server.start()
            try:
                await anyio.sleep_forever()
            finally:
                with anyio.CancelScope(shield=True):
                    await self._server.stop(SHUTDOWN_GRACE_S)


def _load_credentials(cert_file: str, key_file: str) -> grpc.ServerCredentials:
    """Return credentials that are read again for each connection, so that renewals apply. Raises ConfigError."""
    certificates.load_context(
        cert_file, key_file, "gRPC"
    )  # grpcio would report an invalid pair as a port that is in use.

    def read() -> grpc.ServerCertificateConfiguration:
        pair = user_files.normalize_pem(user_files.read(key_file)), user_files.normalize_pem(user_files.read(cert_file))
        return grpc.ssl_server_certificate_configuration([pair])

    try:
        first = read()
    except OSError as error:
        raise ConfigError(f"cannot read the TLS file {error.filename} for gRPC: {error.strerror}") from error
    return grpc.dynamic_ssl_server_credentials(first, read, require_client_authentication=False)


# ---- calls -------------------------------------------------------------------------------------------

Handler = Callable[[Message, ServicerContext], Awaitable[Message | None]]
ContextFactory = Callable[[Operation, ServicerContext], AbstractAsyncContextManager[RequestContext]]


def find_operation(method: str) -> Operation:
    """``SubmitTask`` is ``submit_tasks`` with one task, as it is by HTTP."""
    name = re.sub("(?<=.)([A-Z])", r"_\1", method).lower()
    return OPERATIONS_BY_NAME["submit_tasks" if name == "submit_task" else name]


def _build_handlers(methods: Sequence[MethodDescriptor], contexts: ContextFactory) -> dict[str, grpc.RpcMethodHandler]:
    found = {}
    for method in methods:
        operation = find_operation(method.name)
        reply = GetMessageClass(method.output_type)
        if method.server_streaming:
            make, call = grpc.unary_stream_rpc_method_handler, _build_stream_handler(operation, reply, contexts)
        else:
            make, call = grpc.unary_unary_rpc_method_handler, _build_unary_handler(operation, reply, contexts)
        found[method.name] = make(call, GetMessageClass(method.input_type).FromString, reply.SerializeToString)
    return found


def _build_unary_handler(operation: Operation, reply: type[Message], contexts: ContextFactory) -> Handler:
    async def answer(request: Message, servicer_context: ServicerContext) -> Message:
        async with contexts(operation, servicer_context) as context:
            found = await operation.handler(context, **read_arguments(operation, request))
            message = reply()
            protobuf.fill_message(message, _Items(found) if isinstance(found, list) else found)
        return message

    return answer


@attrs.frozen
class _Items:
    items: list[Any]


def _build_stream_handler(operation: Operation, reply: type[Message], contexts: ContextFactory) -> Handler:
    async def follow(request: Message, servicer_context: ServicerContext) -> None:
        async with contexts(operation, servicer_context) as context:
            wanted: EventSubscription | PartStream = await operation.handler(
                context, **read_arguments(operation, request)
            )
            client = await context.get_long_poll_client()
            if isinstance(wanted, PartStream):
                await _write_parts(wanted, client, reply, servicer_context)
            else:
                await _write_events(wanted, client, reply, servicer_context)

    return follow


async def _write_events(
    wanted: EventSubscription, client: AsyncClient, reply: type[Message], servicer_context: ServicerContext
) -> None:
    async with client.events(wanted.id, after=wanted.after, **wanted.filters) as events:
        await servicer_context.send_initial_metadata(())
        was_complete = True
        async for event in events:
            message = reply(cursor=f"{event.index}.{event.ordinal}", gap=was_complete and not events.complete)
            was_complete = events.complete
            protobuf.fill_message(message, event)
            await servicer_context.write(message)


async def _write_parts(
    wanted: PartStream, client: AsyncClient, reply: type[Message], servicer_context: ServicerContext
) -> None:
    await servicer_context.send_initial_metadata(())
    async with aclosing(wanted.read_pages(client)) as pages:
        async for page in pages:
            for part in page.parts:
                await servicer_context.write(reply(data=part.data, content_type=part.content_type))


@asynccontextmanager
async def _open_context(
    clients: ClientPool, proxies: TrustedProxies, operation: Operation, servicer_context: ServicerContext
) -> AsyncIterator[RequestContext]:
    """For the block, whose errors end the call."""
    try:
        async with AsyncExitStack() as stack:
            key = _get_api_key(servicer_context)
            peer = unquote(str(servicer_context.peer())).partition(":")[2].rpartition(":")[0].strip("[]")
            address = proxies.resolve_client_address(peer, _get_metadata(servicer_context, "x-forwarded-for"))
            kept = await stack.enter_async_context(clients.borrow(key, address))

            async def patient() -> AsyncClient:
                return (await stack.enter_async_context(clients.borrow(key, address, long_poll=True))).client

            if operation.method != "GET":
                stack.callback(kept.cache.clear)
            yield RequestContext(kept.client, patient, None, anyio.sleep_forever, kept.cache)
    except TqError as error:
        await _abort(servicer_context, error)
    except Exception:
        structlog.get_logger("tq.web").error("grpc call failed", method=operation.name, exc_info=True)
        raise


def read_arguments(operation: Operation, request: Message) -> dict[str, Any]:
    """The arguments. Raises InvalidRequest."""
    given = protobuf.to_dict(request)
    if BODY in operation.validators:
        given = {BODY: given.get("tasks", given)}
    if operation.raw_body_parameter is not None:
        data = given.pop(f"{operation.raw_body_parameter}_base64", b"")
        given[operation.raw_body_parameter] = parse_result(data, given.pop("content_type", ""))
    for group in operation.groups:
        given |= given.pop(group, {})
    given |= dict.fromkeys(given.pop("reset", ()))
    for name in operation.required:
        if isinstance(operation.validators[name], Nullable):
            given.setdefault(name)
    return operation.group_arguments(validate_fields(operation.validators, operation.required, given, ""))


def _get_api_key(servicer_context: ServicerContext) -> str | None:
    scheme, _, key = _get_metadata(servicer_context, "authorization").partition(" ")
    return key.strip() if scheme.lower() == "bearer" else None


def _get_metadata(servicer_context: ServicerContext, name: str) -> str:
    """In the metadata, which may have a name several times."""
    return ",".join(str(value) for found, value in servicer_context.invocation_metadata() or () if found == name)


async def _abort(servicer_context: ServicerContext, error: TqError) -> None:
    status, found = build_problem(error)
    metadata = [("tq-code", error.code), ("tq-retryable", str(error.retryable).lower()), ("tq-done", found["done"])]
    after = get_retry_after_s(error)
    if after is not None:
        metadata.append(("retry-after", str(after)))
    said = error.message if len(error.message) <= ERROR_CHARS_MAX else f"{error.message[:ERROR_CHARS_MAX]}…"
    await servicer_context.abort(STATUS_CODES.get(status, grpc.StatusCode.INTERNAL), said, tuple(metadata))
