"""The ``AsyncClient`` that an app uses outside ``async with app:``."""

from collections.abc import Callable, Sequence
from copy import copy
from typing import Self, cast

import anyio.lowlevel

from tq.client.async_client import AsyncClient
from tq.client.io.shared_driver import SharedDriver, bind_to_loop
from tq.client.io.sync_driver import SyncDriver
from tq.client.models import CancelRequest
from tq.client.operations.session import SessionOperations
from tq.client.sync_client import Client


class SharedAsyncClient(AsyncClient):
    """An ``AsyncClient`` on the connection of a blocking client. It is open for as long as that client is."""

    def __init__(self, client: Client) -> None:
        vars(self).update(vars(client))  # This shares the connection, as the copy that `once` returns does.
        self._operations = copy(self._operations)
        del self._operations.would_block_loop
        driver = SharedDriver(cast("SyncDriver", self._driver), self._core, self._clock)
        vars(self).update(_driver=driver, _run=driver.run)
        self.owner = client

    def _new_session(
        self,
        types: Sequence[str],
        queues: Sequence[str],
        name: str | None,
        on_cancel: Callable[[list[CancelRequest]], None] | None,
    ) -> SessionOperations:
        return super()._new_session(types, queues, name, on_cancel and bind_to_loop(on_cancel))

    async def close(self) -> None:
        """Leave the connection open, because it belongs to the blocking client."""
        await anyio.lowlevel.checkpoint()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_error: object) -> None:
        pass
