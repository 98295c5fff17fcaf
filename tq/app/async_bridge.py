"""Lets coroutines on trio or asyncio send an app's requests.

Inside ``async with app:``, requests use the ``AsyncClient`` of that event loop. Elsewhere, for example in a task that
submits more work, they use the blocking client's connection. Reads and waits then run on the event loop, so any number
of them need no thread. Each other request runs in its own thread, which costs about 0.1 ms, because it may use the
application's database.

These threads do not count against anyio's default limit of 40, which other code needs. If the caller is cancelled, its
thread is abandoned and exits within a second. A task can start thousands of children concurrently, so its short
requests share a limited number of threads.
"""

import math
import threading
from collections.abc import Callable
from functools import cache, partial
from typing import Any, Final

lazy import anyio
lazy from anyio import lowlevel, to_thread

from tq.client.blocking_warning import call_for_coroutine
from tq.client.operations.outbox import SUBMIT_METHODS
from tq.client.sync_client import Client
from tq.worker.context import CURRENT
lazy from tq.client.async_client import AsyncClient

REQUEST_THREADS_MAX: Final = 32  # Per event loop of a worker, where one task may start thousands of short requests.
SHORT_METHODS: Final = SUBMIT_METHODS | {
    method.__name__ for method in (Client.get, Client.states, Client.group_members, Client.retry, Client._read_finished)
}
READ_METHODS: Final = frozenset(
    method.__name__
    for method in (
        Client.wait,
        Client._wait_any,
        Client.task_values,
        Client.streamed,
        Client.get,
        Client._get_many,
        Client.states,
        Client._read_finished,
        Client.group,
        Client.group_members,
        Client.workflow,
        Client.explain,
        Client.queues,
    )
)
HOOKED_METHODS: Final = SUBMIT_METHODS | {Client.signal.__name__}  # These can call `before_submit`.


class AsyncClients:
    """An app's open ``AsyncClient`` objects, by event loop thread. All coroutines on a loop use the most recent one."""

    def __init__(self) -> None:
        """Start with no clients. A thread ID maps to ``(ID of the opening task, client)`` pairs, oldest first."""
        self._by_thread: dict[int, list[tuple[int, AsyncClient]]] = {}

    def current(self) -> AsyncClient | None:
        """Return the client of this thread's event loop, or None."""
        entries = self._by_thread.get(threading.get_ident())
        return entries[-1][1] if entries else None

    async def enter(self, client: AsyncClient) -> None:
        """Open a client and make it the current one for this event loop."""
        await client.__aenter__()
        # Store the ID of the calling task too, so that `exit` can close the client that its caller opened.
        self._by_thread.setdefault(threading.get_ident(), []).append((anyio.get_current_task().id, client))

    async def exit(self) -> None:
        """Close the client that this coroutine opened last.

        If it opened none, close the most recent one, because on asyncio a different task may exit the block.
        """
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


async def call_inline[T](function: Callable[[], T]) -> T:
    """Call a blocking client's method directly. Use this only for calls that do no network I/O."""
    return function()


async def call_in_thread[T](function: Callable[[], T], *, is_short: bool = False) -> T:
    """Call a blocking client's method in a thread, which stops waiting if the coroutine is cancelled.

    Only the short requests of tasks share ``REQUEST_THREADS_MAX``. Other calls are not limited.
    """
    # Setting this event interrupts the client's wait, which frees the thread after a cancellation.
    abandoned = threading.Event()
    call = partial(call_for_coroutine, abandoned, function)
    is_limited = is_short and CURRENT.get(None) is not None
    limiter = _shared_limiter() if is_limited else anyio.CapacityLimiter(math.inf)
    try:
        result: T = await to_thread.run_sync(call, abandon_on_cancel=True, limiter=limiter)
        return result
    finally:
        abandoned.set()


def _shared_limiter() -> Any:
    """Return the running event loop's limit on concurrent request threads, and create it on first use."""
    variable = _limiter_variable()
    if variable.get(None) is None:
        variable.set(anyio.CapacityLimiter(REQUEST_THREADS_MAX))
    return variable.get()


@cache
def _limiter_variable() -> Any:
    """Return the variable that holds each event loop's thread limiter. It is created lazily, to import anyio late."""
    return lowlevel.RunVar[Any]("tq_request_threads")
