"""The types that embedded mode shares with apps and web servers."""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from types import TracebackType
from typing import Any, Protocol

from tq.app.task import AsyncTask, Task
from tq.calls.definition import Definition
from tq.calls.embedding_state import EmbeddingState
from tq.calls.interfaces import ClientMethod
from tq.client.sync_client import Client
from tq.net.options import Pins
from tq.worker.handlers import Handlers

# Each framework has its own types for the arguments, so narrower ones would reject some of their applications.
type WsgiApplication = Callable[[Any, Any], Iterable[bytes]]
type AsgiApplication = Callable[[Any, Any, Any], Awaitable[None]]


class EmbeddableApp(Protocol):
    """The part of ``App`` that embedded mode uses. Importing that class here would create a cycle."""

    brokers: str | None
    access: dict[str, Any]
    pins: Pins
    resources: dict[str, Callable[..., Any]]
    worker_middleware: list[Any]
    _embedding: EmbeddingState

    @property
    def client(self) -> Client: ...
    @property
    def has_client_override(self) -> bool: ...
    @property
    def tasks(self) -> Mapping[str, Task[..., Any] | AsyncTask[..., Any]]: ...
    @property
    def definitions(self) -> Mapping[str, Definition]: ...
    @property
    def handlers(self) -> Handlers: ...
    async def acall[**P, R](self, method: ClientMethod[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R: ...
    def close(self) -> None: ...
    def _import_for_embedding(self) -> str | None: ...
    def _has_own_outbox(self) -> bool: ...
    def __enter__(self) -> object: ...
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None, /
    ) -> None: ...
    async def __aenter__(self) -> object: ...
    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None, /
    ) -> None: ...
