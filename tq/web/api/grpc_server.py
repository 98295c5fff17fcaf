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
from tq.web.api.promises import said
from tq.web.api.responses import problem, retry_after
from tq.web.api.routes import BY_NAME
from tq.web.api.schemas import Maybe, read_all
from tq.web.api.task_stream import Parts
from tq.web.api.tasks import Events
from tq.web.client_pool import Clients, New
from tq.web.proxies import Proxies
from tq.web.request_context import RequestContext

GRACEFUL_S: Final = 2.0
CALLS_MAX: Final = 10_000
MESSAGE_BYTES_MAX: Final = limits.BATCH_BYTES_MAX + limits.MIB
"""A batch, and what stands around it."""
SAID_CHARS_MAX: Final = 300
"""Of an error: clients take 8 KiB of metadata, and a character may need 12 bytes there."""
PING_MS: Final = 30_000
ALIVE: Final = (
    ("grpc.keepalive_time_ms", PING_MS),
    ("grpc.keepalive_timeout_ms", PING_MS),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.http2.max_ping_strikes", 0),
)
"""Balancers forget quiet connections, after a minute or so: both sides may ask as often as they like."""
CODES: Final = {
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
Context = Any
"""Of grpcio, which has no types."""


class GrpcServer:
    """Of the running event loop."""

    def __init__(
        self, address: str, pair: tuple[str, str] | None, new_client: New, proxies: Proxies, clock: Clock
    ) -> None:
        """pair: files of a certificate and its key; None: plain text. Raises ConfigError: the
        address or the certificate cannot be used."""
        self._new_client = new_client
        self._proxies = proxies
        self._clock = clock
        self._server = grpc.aio.server(
            options=[
                ("grpc.so_reuseport", 0),  # a taken port must be noticed
                ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
                ("grpc.max_send_message_length", -1),
                *ALIVE,
            ],
            maximum_concurrent_rpcs=CALLS_MAX,
        )
        try:
            if pair is None:
                self._server.add_insecure_port(address)
            else:
                self._server.add_secure_port(address, _credentials(*pair))
        except RuntimeError as error:
            raise ConfigError(
                f"cannot listen for gRPC on {address}: the port is in use, or the address does not belong to this "
                "machine. Choose another address"
            ) from error

    async def run(self) -> None:
        """Until cancelled."""
        async with anyio.create_task_group() as tasks:
            pool = DescriptorPool()
            service = protobuf.read_service(pool)
            clients = Clients(self._new_client, self._clock, tasks)
            handlers = _handlers(service.methods, partial(_context, clients, self._proxies))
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
                    await self._server.stop(GRACEFUL_S)


def _credentials(cert_file: str, key_file: str) -> grpc.ServerCredentials:
    """Return credentials that are read again for each connection, so that renewals apply. Raises ConfigError."""
    certificates.load(cert_file, key_file, "gRPC")  # grpcio would report an invalid pair as a port that is in use.

    def read() -> grpc.ServerCertificateConfiguration:
        pair = user_files.pem(user_files.read(key_file)), user_files.pem(user_files.read(cert_file))
        return grpc.ssl_server_certificate_configuration([pair])

    try:
        first = read()
    except OSError as error:
        raise ConfigError(f"cannot read the TLS file {error.filename} for gRPC: {error.strerror}") from error
    return grpc.dynamic_ssl_server_credentials(first, read, require_client_authentication=False)


# ---- calls -------------------------------------------------------------------------------------------

Handler = Callable[[Message, Context], Awaitable[Message | None]]
Contexts = Callable[[Operation, Context], AbstractAsyncContextManager[RequestContext]]


def operation_of(method: str) -> Operation:
    """``SubmitTask`` is ``submit_tasks`` with one task, as it is by HTTP."""
    name = re.sub("(?<=.)([A-Z])", r"_\1", method).lower()
    return BY_NAME["submit_tasks" if name == "submit_task" else name]


def _handlers(methods: Sequence[MethodDescriptor], contexts: Contexts) -> dict[str, grpc.RpcMethodHandler]:
    found = {}
    for method in methods:
        operation = operation_of(method.name)
        reply = GetMessageClass(method.output_type)
        if method.server_streaming:
            make, call = grpc.unary_stream_rpc_method_handler, _follower(operation, reply, contexts)
        else:
            make, call = grpc.unary_unary_rpc_method_handler, _answerer(operation, reply, contexts)
        found[method.name] = make(call, GetMessageClass(method.input_type).FromString, reply.SerializeToString)
    return found


def _answerer(operation: Operation, reply: type[Message], contexts: Contexts) -> Handler:
    async def answer(request: Message, servicer_context: Context) -> Message:
        async with contexts(operation, servicer_context) as context:
            found = await operation.call(context, **read(operation, request))
            message = reply()
            protobuf.fill(message, _Items(found) if isinstance(found, list) else found)
        return message

    return answer


@attrs.frozen
class _Items:
    items: list[Any]


def _follower(operation: Operation, reply: type[Message], contexts: Contexts) -> Handler:
    async def follow(request: Message, servicer_context: Context) -> None:
        async with contexts(operation, servicer_context) as context:
            wanted: Events | Parts = await operation.call(context, **read(operation, request))
            client = await context.patient()
            if isinstance(wanted, Parts):
                await _write_parts(wanted, client, reply, servicer_context)
            else:
                await _write_events(wanted, client, reply, servicer_context)

    return follow


async def _write_events(wanted: Events, client: AsyncClient, reply: type[Message], servicer_context: Context) -> None:
    async with client.events(wanted.id, after=wanted.after, **wanted.only) as events:
        await servicer_context.send_initial_metadata(())
        was_complete = True
        async for event in events:
            message = reply(cursor=f"{event.index}.{event.ordinal}", gap=was_complete and not events.complete)
            was_complete = events.complete
            protobuf.fill(message, event)
            await servicer_context.write(message)


async def _write_parts(wanted: Parts, client: AsyncClient, reply: type[Message], servicer_context: Context) -> None:
    await servicer_context.send_initial_metadata(())
    async with aclosing(wanted.pages(client)) as pages:
        async for page in pages:
            for part in page.parts:
                await servicer_context.write(reply(data=part.data, content_type=part.content_type))


@asynccontextmanager
async def _context(
    clients: Clients, proxies: Proxies, operation: Operation, servicer_context: Context
) -> AsyncIterator[RequestContext]:
    """For the block, whose errors end the call."""
    try:
        async with AsyncExitStack() as stack:
            key = _key(servicer_context)
            peer = unquote(str(servicer_context.peer())).partition(":")[2].rpartition(":")[0].strip("[]")
            address = proxies.asker(peer, _said(servicer_context, "x-forwarded-for"))
            kept = await stack.enter_async_context(clients.of(key, address))

            async def patient() -> AsyncClient:
                return (await stack.enter_async_context(clients.of(key, address, waits=True))).client

            if operation.method != "GET":
                stack.callback(kept.recent.forget)
            yield RequestContext(kept.client, patient, None, anyio.sleep_forever, kept.recent)
    except TqError as error:
        await _refuse(servicer_context, error)
    except Exception:
        structlog.get_logger("tq.web").error("grpc call failed", method=operation.name, exc_info=True)
        raise


def read(operation: Operation, request: Message) -> dict[str, Any]:
    """The arguments. Raises InvalidRequest."""
    given = protobuf.document(request)
    if BODY in operation.kinds:
        given = {BODY: given.get("tasks", given)}
    if operation.raw_body is not None:
        data = given.pop(f"{operation.raw_body}_base64", b"")
        given[operation.raw_body] = said(data, given.pop("content_type", ""))
    for group in operation.groups:
        given |= given.pop(group, {})
    given |= dict.fromkeys(given.pop("reset", ()))
    for name in operation.required:
        if isinstance(operation.kinds[name], Maybe):
            given.setdefault(name)
    return operation.grouped(read_all(operation.kinds, operation.required, given, ""))


def _key(servicer_context: Context) -> str | None:
    scheme, _, key = _said(servicer_context, "authorization").partition(" ")
    return key.strip() if scheme.lower() == "bearer" else None


def _said(servicer_context: Context, name: str) -> str:
    """In the metadata, which may have a name several times."""
    return ",".join(str(value) for found, value in servicer_context.invocation_metadata() or () if found == name)


async def _refuse(servicer_context: Context, error: TqError) -> None:
    status, found = problem(error)
    metadata = [("tq-code", error.code), ("tq-retryable", str(error.retryable).lower()), ("tq-done", found["done"])]
    after = retry_after(error)
    if after is not None:
        metadata.append(("retry-after", str(after)))
    said = error.message if len(error.message) <= SAID_CHARS_MAX else f"{error.message[:SAID_CHARS_MAX]}…"
    await servicer_context.abort(CODES.get(status, grpc.StatusCode.INTERNAL), said, tuple(metadata))
