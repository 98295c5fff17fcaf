"""Failures of tasks in Sentry, each once and with its task.

    sentry_sdk.init(dsn=...)
    app = App(worker_middleware=[SentryWorker()])

An event has the task's id, type, queue and attempt as tags, and what the task has logged as breadcrumbs. Reported is
what the task does not get over by itself: an error after which it runs again is not, unless you want that
(``retried=True``).

Requires the Sentry SDK: ``pip install sentry-sdk``. Nothing is sent until you call ``sentry_sdk.init``.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any

import sentry_sdk
from sentry_sdk.utils import event_from_exception

from tq.verdicts import Snooze, deciding
from tq.worker.context import Context
from tq.worker.middleware import Middleware


class SentryWorker(Middleware):
    """Put it first, so that it sees what other middleware raises.

    Args:
        retried: report also an error after which the task runs again.
    """

    def __init__(self, *, retried: bool = False) -> None:
        self._reports_retried = retried

    def around(self, ctx: Context, call_next: Callable[[], Any]) -> Any:
        with self._scope(ctx):
            return call_next()

    async def around_async(self, ctx: Context, call_next: Callable[[], Awaitable[Any]]) -> Any:
        with self._scope(ctx):
            return await call_next()

    @contextmanager
    def _scope(self, ctx: Context) -> Iterator[None]:
        with sentry_sdk.isolation_scope() as scope:
            scope.clear_breadcrumbs()
            scope.set_transaction_name(ctx.type, source="task")
            tags = {"id": ctx.id, "type": ctx.type, "queue": ctx.queue, "attempt": ctx.attempt}
            for name, value in tags.items():
                scope.set_tag(f"task_{name}", value)
            scope.set_context("task", {**tags, "max_attempts": ctx.max_attempts, "crashes": ctx.crashes})
            try:
                yield
            except BaseException as error:
                if self._is_reported(ctx, error):
                    event, hint = event_from_exception(error, mechanism={"type": "tq", "handled": False})
                    sentry_sdk.capture_event(event, hint=hint)
                raise

    def _is_reported(self, ctx: Context, error: BaseException) -> bool:
        if isinstance(deciding(error), Snooze) or ctx.lost or (ctx.cancelled and not isinstance(error, Exception)):
            return False  # no failure; or another worker has the task; or it was told to stop
        return self._reports_retried or not ctx.will_retry(error)
