"""Handlers for the tests of ``tq.testing``. Each one records its calls in a ``CallLog``."""

from typing import Any

import trio

from tq.verdicts import Fatal, Snooze
from tq.worker.context import Context
from tq.worker.handlers import Handlers


class CallLog:
    """The events that handlers have recorded, in order."""

    def __init__(self) -> None:
        self.entries: list[Any] = []


def create_handlers(call_log: CallLog) -> Handlers:
    """Return the handlers. ``nap`` sleeps on trio and ``doze`` on asyncio, for the seconds in the payload."""
    registry = Handlers()

    @registry.handler("echo")
    def echo(payload: bytes, ctx: Context) -> bytes:
        call_log.entries.append(("echo", payload, ctx.attempt, ctx.crashes))
        return payload

    @registry.handler("fail")
    def fail(payload: bytes, ctx: Context) -> None:
        call_log.entries.append(("fail", ctx.attempt))
        raise ValueError(payload.decode())

    @registry.handler("fatal")
    def fatal(payload: bytes, ctx: Context) -> None:
        raise Fatal(payload.decode())

    @registry.handler("snooze")
    def snooze(payload: bytes, ctx: Context) -> bytes:
        call_log.entries.append("snooze")
        if len(call_log.entries) < 4:
            raise Snooze(60)
        return b"awake"

    @registry.handler("nap")
    async def nap(payload: bytes, ctx: Context) -> bytes:
        call_log.entries.append(("nap", payload))
        try:
            await trio.sleep(float(payload))
        except trio.Cancelled:
            call_log.entries.append(("cancelled", payload))
            raise
        call_log.entries.append(("woke", payload))
        return payload

    @registry.handler("doze", executor="asyncio")
    async def doze(payload: bytes, ctx: Context) -> bytes:
        import asyncio

        call_log.entries.append(("doze", payload))
        try:
            await asyncio.sleep(float(payload))
        except asyncio.CancelledError:
            call_log.entries.append(("cancelled", payload))
            raise
        call_log.entries.append(("woke", payload))
        return payload

    return registry
