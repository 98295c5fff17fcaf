"""The forms in which threads, trio and asyncio run branches, and in which they time out or cancel an operation."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context

import trio

from tests.unit.durable.virtual_time import run_without_loop
from tq import sleep

SOON_S = 0.5  # During the operation's first step or wait.
OVERSTAY_S = 8
LATE_S = 300 * 86_400

# ---- Branches ----------------------------------------------------------------------------------------


async def threads(bodies):
    with ThreadPoolExecutor(len(bodies)) as pool:
        for future in [pool.submit(copy_context().run, run_without_loop, body()) for body in bodies]:
            future.result()


async def nursery(bodies):
    async with trio.open_nursery() as branches:
        for body in bodies:
            branches.start_soon(body)


async def gather(bodies):
    await asyncio.gather(*(body() for body in bodies))


async def task_group(bodies):
    async with asyncio.TaskGroup() as branches:
        for body in bodies:
            branches.create_task(body())


# ---- Timeouts and cancellation on trio ---------------------------------------------------------------


def move_on_after(seconds):
    async def around(body, slot):
        with trio.move_on_after(seconds):
            await body()

    return around


async def fail_after_caught(body, slot):
    with suppress(trio.TooSlowError), trio.fail_after(SOON_S):
        await body()


async def fail_after_uncaught(body, slot):
    with trio.fail_after(SOON_S if slot.is_first_time("timeout") else LATE_S):
        await body()


async def cancel_nursery(body, slot):
    async with trio.open_nursery() as branches:
        branches.start_soon(body)
        await trio.sleep(SOON_S)
        branches.cancel_scope.cancel()


# ---- Timeouts and cancellation on asyncio ------------------------------------------------------------


def timeout_caught(seconds):
    async def around(body, slot):
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await body()

    return around


async def timeout_uncaught(body, slot):
    async with asyncio.timeout(SOON_S if slot.is_first_time("timeout") else LATE_S):
        await body()


async def cancellation_caught(body, slot):
    async with asyncio.timeout(SOON_S):
        with suppress(asyncio.CancelledError):
            await body()


async def wait_for(body, slot):
    with suppress(TimeoutError):
        await asyncio.wait_for(body(), SOON_S)


async def cancel_task(body, slot):
    task = asyncio.create_task(body())
    await asyncio.wait([task], timeout=SOON_S)
    await _cancel(task)


async def cancel_after_durable_sleep(body, slot):
    task = asyncio.create_task(body())
    await sleep(SOON_S)
    await _cancel(task)


async def shield(body, slot):
    task = asyncio.create_task(body())
    with suppress(TimeoutError):
        await asyncio.wait_for(asyncio.shield(task), SOON_S)
    await task


def as_completed(seconds):
    async def around(body, slot):
        task = asyncio.create_task(body())
        with suppress(TimeoutError):
            await next(asyncio.as_completed([task], timeout=seconds))
        await _cancel(task)

    return around


async def _cancel(task):
    task.cancel()
    await asyncio.wait([task])
    if not task.cancelled():
        task.result()


# ---- Timeouts that outlast the delay before a suspension ---------------------------------------------


def overstaying(build_timeout):
    """Return a timeout that must end a durable wait after the operation. The task hangs if the timeout is lost."""

    async def around(body, slot):
        async def overstay():
            await body()
            await sleep(LATE_S)

        await build_timeout(OVERSTAY_S)(overstay, slot)

    return around


# ---- Continue-as-new ---------------------------------------------------------------------------------


async def from_background_task(continue_as_new):
    async def listen():
        continue_as_new()

    listener = asyncio.create_task(listen())
    await sleep(LATE_S)
    await listener
