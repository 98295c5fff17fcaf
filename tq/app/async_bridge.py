"""Lets coroutines on trio or asyncio send an app's requests.

Inside ``async with app:``, requests use the ``AsyncClient`` of that event loop. Elsewhere, for example in a task that
submits more work, each request runs the blocking client in its own thread, which costs about 0.1 ms.

These threads do not count against anyio's default limit of 40, which other code needs. If the caller is cancelled, its
thread is abandoned and exits within a second.
"""

from __future__ import annotations

import math
import threading
from functools import partial
from typing import TYPE_CHECKING, Any

from tq.client.blocking_warning import call_for_coroutine

if TYPE_CHECKING:
    from tq.client.async_client import AsyncClient


class AsyncClients:
    """An app's open ``AsyncClient`` objects, by event loop thread. All coroutines on a loop use the most recent one."""

    def __init__(self) -> None:
        self._by_thread: dict[
            int, list[tuple[int, AsyncClient]]
        ] = {}  # Each client is stored with the ID of the coroutine task that opened it.

    def current(self) -> AsyncClient | None:
        """Return the client of this thread's event loop, or None."""
        entries = self._by_thread.get(threading.get_ident())
        return entries[-1][1] if entries else None

    async def enter(self, client: AsyncClient) -> None:
        """Open a client and make it the current one for this event loop."""
        import anyio

        await client.__aenter__()
        self._by_thread.setdefault(threading.get_ident(), []).append((anyio.get_current_task().id, client))

    async def exit(self) -> None:
        """Close the client that this coroutine opened last.

        If it opened none, close the most recent one, because on asyncio a different task may exit the block.
        """
        import anyio

        thread = threading.get_ident()
        entries = self._by_thread[thread]
        task_id = anyio.get_current_task().id
        index = next(
            (index for index in reversed(range(len(entries))) if entries[index][0] == task_id), len(entries) - 1
        )
        client = entries.pop(index)[1]
        if not entries:
            del self._by_thread[thread]
        await client.__aexit__(None, None, None)


async def call_inline(client: Any, method: str, *args: Any, **kwargs: Any) -> Any:
    """Call a blocking client's method directly. Use this only for calls that do no network I/O."""
    return getattr(client, method)(*args, **kwargs)


async def call_in_thread(client: Any, method: str, *args: Any, **kwargs: Any) -> Any:
    """Call a blocking client's method in a new thread, which stops waiting if the coroutine is cancelled."""
    import anyio
    import anyio.to_thread

    abandoned = threading.Event()
    call = partial(call_for_coroutine, abandoned, partial(getattr(client, method), *args, **kwargs))
    try:
        return await anyio.to_thread.run_sync(call, abandon_on_cancel=True, limiter=anyio.CapacityLimiter(math.inf))
    finally:
        abandoned.set()
