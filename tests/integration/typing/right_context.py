"""Correct uses of ``Context``, which type checkers must accept. This file is never run."""

from collections.abc import Awaitable, Callable
from typing import Any, assert_type

import tq
from tq.contrib.opentelemetry import TracingWorker
from tq.worker.context import Context, current
from tq.worker.handlers import Handlers

handlers = Handlers()


@handlers.handler("describe")
def describe(payload: bytes, ctx: tq.Context) -> bytes:
    assert_type(ctx.id, str)
    assert_type(ctx.attempt, int)
    assert_type(ctx.deadline, float | None)
    assert_type(ctx.headers, dict[str, str])
    assert_type(ctx.wait_cancelled(1), bool)
    ctx.progress(1, 2)
    return ctx.checkpoint_data or payload


class Logging(tq.Middleware):
    def before(self, ctx: tq.Context) -> None:
        describe(b"", ctx)

    def after(self, ctx: Context, outcome: tq.Outcome) -> None:
        super().after(ctx, outcome)

    async def around_async(self, ctx: tq.Context, call_next: Callable[[], Awaitable[Any]]) -> Any:
        return await super().around_async(ctx, call_next)


class Tracing(TracingWorker):
    def around(self, ctx: tq.Context, call_next: Callable[[], Any]) -> Any:
        return super().around(ctx, call_next)


def use_both_import_paths() -> None:
    assert_type(tq.current(), Context)
    assert_type(current(), tq.Context)


def construct_in_a_test() -> None:
    ctx = tq.Context(bytes(16), "describe", "default", 1, 0, 1, None, {})
    assert_type(ctx, tq.Context)
    ctx.cancelled = True
    ctx.queue = "mail"
    Logging().before(ctx)
