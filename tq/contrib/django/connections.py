"""Worker middleware that cleans up database connections around each attempt, as Django does for each request."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from django.db import close_old_connections, reset_queries
from django.dispatch import Signal

from tq.util.event_loop import current_loop_library
from tq.worker.context import Context
from tq.worker.middleware import Middleware, Outcome


class Connections(Middleware):
    """Worker middleware that closes broken and expired Django database connections before and after each attempt.

    Django does the same around each request. For asyncio tasks, the cleanup runs in the thread where Django runs their
    queries. Trio tasks need none, because Django has no asynchronous queries on trio.

    Example:
        ```python
        app = App(worker_middleware=[Connections()])
        ```
    """

    def before(self, ctx: Context) -> None:
        reset_queries()
        close_old_connections()

    def after(self, ctx: Context, outcome: Outcome) -> None:
        close_old_connections()

    def around(self, ctx: Context, call_next: Callable[[], Any]) -> Any:
        """Run a synchronous task unchanged. The ``before`` and ``after`` hooks do the cleanup for it."""
        return call_next()

    async def around_async(self, ctx: Context, call_next: Callable[[], Awaitable[Any]]) -> Any:
        """Clean up Django's database connections before and after an async task.

        The cleanup is sent as a Django signal, because ``asend`` runs it in the thread that owns the connections. That
        requires asyncio, so it is skipped on trio.
        """
        if current_loop_library() == "trio":
            return await call_next()
        await _cleanup_signal.asend(type(self))
        try:
            return await call_next()
        finally:
            await _cleanup_signal.asend(type(self))


def _clean_up_connections(**_: Any) -> None:
    reset_queries()
    close_old_connections()


_cleanup_signal = Signal()  # Django runs receivers in the thread that runs a coroutine's queries.
_cleanup_signal.connect(_clean_up_connections)
