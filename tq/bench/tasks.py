"""The handlers that the benchmark's workers run: ``tq worker tq.bench.tasks``."""

import time

import trio

from tq.worker.context import Context
from tq.worker.handlers import Handlers

HANDLERS = Handlers()
NOOP = "bench.noop"
NOOP_THREAD = "bench.noop-thread"
MILLISECOND = "bench.millisecond"
UNHANDLED = "bench.unhandled"  # No worker has a handler for this type, so its tasks stay pending.


@HANDLERS.handler(NOOP)
async def noop(payload: bytes, ctx: Context) -> None:
    return None


@HANDLERS.handler(NOOP_THREAD)
def noop_thread(payload: bytes, ctx: Context) -> None:
    return None


@HANDLERS.handler(MILLISECOND, content_type="text/plain")
async def millisecond(payload: bytes, ctx: Context) -> bytes:
    """Sleep for 1 ms, and return the start time on the monotonic clock that all local processes share."""
    started = time.monotonic()
    await trio.sleep(0.001)
    return repr(started).encode()
