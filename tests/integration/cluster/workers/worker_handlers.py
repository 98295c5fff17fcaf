"""Handlers for tests of real workers. They record their activity in files in the directory ``TQ_TEST_FOLDER``."""

import asyncio
import os
import signal
import sys
import time
from pathlib import Path

import trio

from tq.verdicts import Stopped
from tq.worker.context import Context
from tq.worker.handlers import Handlers

HANDLERS = Handlers()


def mark(event: str, ctx: Context) -> None:
    """Append the attempt, crash count, fencing token and PID to the file for this event and task."""
    with (Path(os.environ["TQ_TEST_FOLDER"]) / f"{event}-{ctx.id}").open("a") as file:
        file.write(f"{ctx.attempt} {ctx.crashes} {ctx.fence} {os.getpid()}\n")


def is_released(ctx: Context) -> bool:
    return (Path(os.environ["TQ_TEST_FOLDER"]) / f"release-{ctx.queue}").exists()


@HANDLERS.handler("echo")
async def echo(payload: bytes, ctx: Context) -> bytes:
    return payload


@HANDLERS.handler("thread")
def thread(payload: bytes, ctx: Context) -> bytes:
    return payload


@HANDLERS.handler("marked")
def marked(payload: bytes, ctx: Context) -> bytes:
    mark("done", ctx)
    return payload


@HANDLERS.handler("hold")
def hold(payload: bytes, ctx: Context) -> bytes:
    """Run until the test releases the queue, or until the attempt is stopped."""
    mark("begun", ctx)
    try:
        while not is_released(ctx):
            time.sleep(0.01)  # The worker can interrupt the handler during this sleep.
    except Stopped:
        mark("lost" if ctx.lost else "stopped", ctx)
        raise
    return b"released"


@HANDLERS.handler("hold-async")
async def hold_async(payload: bytes, ctx: Context) -> None:
    mark("begun", ctx)
    try:
        await trio.sleep_forever()
    finally:
        mark("stopped", ctx)


@HANDLERS.handler("asyncio", executor="asyncio")
async def on_asyncio(payload: bytes, ctx: Context) -> bytes:
    await asyncio.sleep(0)
    return payload


@HANDLERS.handler("hold-asyncio", executor="asyncio")
async def hold_asyncio(payload: bytes, ctx: Context) -> None:
    mark("begun", ctx)
    try:
        await asyncio.Event().wait()
    finally:
        mark("stopped", ctx)


@HANDLERS.handler("block-asyncio", executor="asyncio")
async def block_asyncio(payload: bytes, ctx: Context) -> bytes:
    """Block the asyncio event loop until the test releases the queue."""
    mark("begun", ctx)
    while not is_released(ctx):
        time.sleep(0.01)  # The coroutine deliberately blocks its event loop.
    return b"released"


@HANDLERS.handler("hold-process", executor="process")
def hold_process(payload: bytes, ctx: Context) -> None:
    """Record each request to stop, and keep running."""
    mark("begun", ctx)
    while True:
        try:
            time.sleep(1)  # This simulates work without using a CPU.
        except Stopped:
            mark("stopped", ctx)


@HANDLERS.handler("unstoppable")
def unstoppable(payload: bytes, ctx: Context) -> None:
    """Ignore every request to stop."""
    mark("begun", ctx)
    while True:
        try:
            time.sleep(1)  # This simulates work without using a CPU.
        except Stopped:
            continue


@HANDLERS.handler("block")
async def block(payload: bytes, ctx: Context) -> bytes:
    """Block the Trio event loop for the number of seconds in the payload."""
    mark("begun", ctx)
    deadline = time.monotonic() + float(payload)
    while time.monotonic() < deadline:
        pass
    return b"done"


@HANDLERS.handler("segfault", executor="process")
def segfault(payload: bytes, ctx: Context) -> bytes:
    """Crash as many times as the payload specifies, and then succeed."""
    mark("begun", ctx)
    if ctx.crashes < int(payload):
        os.kill(os.getpid(), signal.SIGSEGV)
    return b"survived"


@HANDLERS.handler("kill-worker")
def kill_worker(payload: bytes, ctx: Context) -> None:
    time.sleep(0.2)  # This simulates work without using a CPU.
    os.kill(os.getpid(), signal.SIGKILL)


@HANDLERS.handler("outlast-killer")
def outlast_killer(payload: bytes, ctx: Context) -> bytes:
    time.sleep(0.6)
    return payload


@HANDLERS.handler("noisy-process", executor="process")
def noisy(payload: bytes, ctx: Context) -> bytes:
    sys.stdout.write("from a child\n")
    return payload
