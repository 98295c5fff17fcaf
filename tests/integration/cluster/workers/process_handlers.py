"""Handlers for tests of how processes start and end, in addition to those for restarts."""

import asyncio
import ctypes
import os
import resource
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import trio

import tq
from tests.integration.cluster.workers.restart_handlers import HANDLERS, hold, mark
from tq import Snooze
from tq.worker import core
from tq.worker.handlers import resource_decorator
from tq.worker.programs import attempt_programs

if "SLOW_CLEANUP" in os.environ:  # A busy machine must not decide whether a cleanup finishes.
    core.CLEANUP_MS, attempt_programs.CLEANUP_S = 60_000, 30


def hand_over(payload, ctx):
    if ctx.checkpoint_data:
        return ctx.checkpoint_data
    mark(payload, os.getpid())
    while not ctx.draining:
        ctx.wait_cancelled(0.02)
    ctx.checkpoint(b"7")
    raise Snooze(0)


async def ahand_over(payload, ctx):
    if ctx.checkpoint_data:
        return ctx.checkpoint_data
    mark(payload, os.getpid())
    while not ctx.draining:
        await (asyncio if ctx.type.endswith("asyncio") else trio).sleep(0.02)
    await ctx.acheckpoint(b"7")
    raise Snooze(0)


def clean_up(payload, ctx):
    if not ctx.checkpoint_data:
        try:
            hold(payload, ctx)
        finally:
            assert ctx.will_retry(OSError()), "even the last attempt is returned"
            ctx.checkpoint(subprocess.check_output(["echo", "7"]))
    return ctx.checkpoint_data


async def aclean_up(payload, ctx):
    if not ctx.checkpoint_data:
        mark(payload, os.getpid())
        if ctx.type.endswith("asyncio"):
            try:
                await asyncio.Event().wait()
            finally:
                await ctx.acheckpoint(b"7")
        try:
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await ctx.acheckpoint(b"7")
    return ctx.checkpoint_data


def run_stubborn(payload, ctx):
    subprocess.run(["sh", "-c", 'trap "" TERM; echo $$ > $0.started; exec sleep 120', payload], check=False)


def convert(payload):
    subprocess.run(["sh", "-c", "echo $$ >> $0.started; exec sleep 120", payload], check=False)
    mark(b"false failure", os.getpid())


def join_pool(payload, ctx):
    with ThreadPoolExecutor() as pool:
        pool.submit(convert, payload).result()


def leave_thread(payload, ctx):
    threading.Thread(target=convert, args=[payload]).start()
    hold(b"unused", ctx)


def leave_pool(payload, ctx):
    ThreadPoolExecutor().submit(convert, payload)
    hold(b"unused", ctx)


@HANDLERS.handler("to_thread", executor="asyncio")
async def to_thread(payload, ctx):
    await asyncio.to_thread(convert, payload)


def segfault(payload, ctx):
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    ctypes.string_at(0)


@HANDLERS.handler("start_server")
def start_server(payload, ctx):
    """Leave a program running, which starts a child of its own once the task "thread" has started."""
    script = "sleep 0.1; echo; until [ -e thread.started ]; do sleep 0.05; done; sleep 120 & echo $$ $! > $0; wait"
    subprocess.Popen(["sh", "-c", script, "server.started"], stdout=subprocess.PIPE).stdout.readline()


@contextmanager
def open_sorter(path):
    """Start a program that writes its output only when it is closed."""
    with subprocess.Popen(["sort", "-o", path], stdin=subprocess.PIPE) as sorter:
        yield sorter.stdin


@resource_decorator(HANDLERS.resources, "sorter", lazy=True)
def create_sorter():
    return open_sorter("sync.sorted")


@resource_decorator(HANDLERS.resources, "async_sorter", lazy=True)
async def create_async_sorter():
    with open_sorter("async.sorted") as sorter:
        yield sorter


@HANDLERS.handler("sort", executor="asyncio")
async def sort(payload, ctx, sorter=tq.resource(), async_sorter=tq.resource()):
    sorter.write(payload)
    async_sorter.write(payload)


def check_launcher(payload, ctx):
    return b"%d" % ("agent" in sys._xoptions and hasattr(sys, "is_instrumented"))


for executor in ("thread", "process"):
    for handler in (hand_over, clean_up, run_stubborn, join_pool, leave_pool, leave_thread, segfault, check_launcher):
        HANDLERS.register(f"{handler.__name__}.{executor}", handler, executor=executor)
for executor in ("async", "asyncio"):
    HANDLERS.register(f"hand_over.{executor}", ahand_over, executor=executor)
    HANDLERS.register(f"clean_up.{executor}", aclean_up, executor=executor)
