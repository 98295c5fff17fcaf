"""Requests of an app from coroutines, on trio and on asyncio.

Within ``async with app:`` they go through an ``AsyncClient`` of that event loop, for all of its tasks. Elsewhere the
blocking client does them, each in a thread of its own: that is right too, in a handler that submits more work for
example, and costs a thread and a tenth of a millisecond. Those threads are not counted with anyio's 40, which other
code needs; one whose caller was cancelled is left behind, and ends within a second.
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
    """Those that are open, by the thread that runs their loop: all of its tasks use the one that was opened last."""

    def __init__(self) -> None:
        self._by_thread: dict[
            int, list[tuple[int, AsyncClient]]
        ] = {}  # with the task that has entered it, and must leave it

    def current(self) -> AsyncClient | None:
        """Of the loop that runs in this thread."""
        rows = self._by_thread.get(threading.get_ident())
        return rows[-1][1] if rows else None

    async def enter(self, client: AsyncClient) -> None:
        import anyio

        await client.__aenter__()
        self._by_thread.setdefault(threading.get_ident(), []).append((anyio.get_current_task().id, client))

    async def exit(self) -> None:
        """The one that this task has entered last, or else the last one: on asyncio another task may leave it."""
        import anyio

        thread = threading.get_ident()
        rows = self._by_thread[thread]
        me = anyio.get_current_task().id
        at = next((at for at in reversed(range(len(rows))) if rows[at][0] == me), len(rows) - 1)
        client = rows.pop(at)[1]
        if not rows:
            del self._by_thread[thread]
        await client.__aexit__(None, None, None)


async def call_inline(client: Any, verb: str, *args: Any, **kwargs: Any) -> Any:
    """The blocking verb, where it asks nobody."""
    return getattr(client, verb)(*args, **kwargs)


async def call_in_thread(client: Any, verb: str, *args: Any, **kwargs: Any) -> Any:
    """The blocking verb, elsewhere."""
    import anyio
    import anyio.to_thread

    gone = threading.Event()
    call = partial(call_for_coroutine, gone, partial(getattr(client, verb), *args, **kwargs))
    try:
        return await anyio.to_thread.run_sync(call, abandon_on_cancel=True, limiter=anyio.CapacityLimiter(math.inf))
    finally:
        gone.set()
