"""The parts of an app and of its tasks that the lower layers of this package use.

``App`` imports tasks, handles and durable operations, so they depend on these protocols instead of on ``App``.
"""

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from typing import Any, Concatenate, Never, Protocol

from tq.calls.definition import Definition
from tq.calls.embedding_state import EmbeddingState
from tq.client.models import TaskInfo
from tq.client.sync_client import Client
from tq.serialization.codecs import Codec
from tq.util.suggested_commands import address_commands
lazy from tq.client.async_client import AsyncClient

type ClientMethod[**P, T] = Callable[Concatenate[Never, P], T]
"""An unbound method of the blocking client, such as ``Client.get``, which type checkers compare with its arguments.

It is never called itself. It selects the method of the same name on the client in use, which may be an ``AsyncClient``
or a replacement from ``App.use``.
"""


class RegisteredTask(Protocol):
    """A task in an app's registry. ``chosen`` holds its submission options."""

    definition: Definition
    chosen: Mapping[str, Any]


class AppInterface(Protocol):
    """An app's clients and codecs. ``App`` documents the members."""

    codec: Codec
    worker_middleware: list[Any]
    _client_options: dict[str, Any]
    _embedding: EmbeddingState

    @property
    def tasks(self) -> Mapping[str, RegisteredTask]: ...

    @property
    def definitions(self) -> Mapping[str, Definition]: ...

    @property
    def brokers(self) -> str | None: ...

    @property
    def client(self) -> Client: ...

    @property
    def async_client(self) -> AsyncClient: ...

    @property
    def has_client_override(self) -> bool: ...

    def use(self, client: Any) -> AbstractContextManager[Any]: ...

    async def acall[**P, T](self, method: ClientMethod[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...

    def _submission_scope(self) -> AbstractContextManager[None]: ...

    def _observe_index(self, index: int) -> bool: ...

    def decode(self, info: TaskInfo) -> Any: ...


def with_address(app: AppInterface, message: str) -> str:
    """Make the commands that a message suggests reach the app's queue, if that is embedded."""
    return message if app.has_client_override else address_commands(message, app.brokers)


def codecs_of(app: AppInterface) -> list[Codec]:
    """Return the app's codec and those of its tasks and hooks."""
    return [app.codec, *(definition.codec for definition in app.definitions.values())]


def codec_of(app: AppInterface, type_: str) -> Codec:
    """Return the codec of a task or hook, or the app's codec if the app does not declare that type."""
    return app.definitions[type_].codec if type_ in app.definitions else app.codec
