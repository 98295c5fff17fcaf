"""The private interfaces of CPython and asyncio behave as ``tq.runtime`` expects. Workers do not probe them."""

import asyncio
import contextvars
import logging
import threading
from concurrent.futures import ThreadPoolExecutor

from tq.runtime import asyncio_loop, asyncio_tasks, frames
from tq.runtime.asyncio_timers import list_timers
from tq.runtime.coroutine_stacks import coroutine_frames
from tq.runtime.instances import list_instances
from tq.runtime.process_config import get_inherited_config
from tq.runtime.standard_locks import standard_locks
from tq.runtime.task_variables import scheduled_variables

HOUR = 3600


def on_asyncio(test):
    return lambda: asyncio.run(test())


def test_threads_and_processes():
    stack = frames.frames_from(frames.thread_frame(threading.get_ident()))
    assert frames.caller_frame(0) in stack
    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(frames.running_pool_futures)
        assert future.result() == [future]
    handler, local = logging.Handler(), threading.local()
    assert {logging._lock, threading._active_limbo_lock, handler.lock} <= set(standard_locks())
    assert id(local) in map(id, list_instances(threading.local))
    assert "authkey" in get_inherited_config()


@on_asyncio
async def test_loop():
    loop, task, variables, calls = asyncio.get_running_loop(), asyncio.current_task(), contextvars.Context(), []
    loop.call_soon(calls.append, 1, context=variables)
    assert [each is variables for each in asyncio_loop.ready_variables(loop)] == [True]
    asyncio_loop.drop_ready_callbacks(loop)
    await asyncio.sleep(0)
    assert not calls
    with asyncio_loop.without_running_loop():
        assert asyncio.run(asyncio.sleep(0, True))
    assert asyncio.current_task() is task
    assert any(scheduled_variables(frame) is task.get_context() for frame in frames.current_frames())


@on_asyncio
async def test_tasks_that_wait_for_each_other():
    async def generate():
        yield await asyncio.gather(inner)

    async def iterate():
        await anext(generate())

    gate = asyncio.Event()
    async with asyncio.TaskGroup() as group:
        inner = asyncio.create_task(gate.wait())
        gathering = asyncio.create_task(iterate())
        waiting = group.create_task(asyncio.wait([gathering]))
        await asyncio.sleep(0)
        gate.set()
        tasks = [each for each in asyncio_tasks.futures_waiting_for(inner) if isinstance(each, asyncio.Task)]
        assert tasks == [inner, gathering, waiting, asyncio.current_task()]
        assert [asyncio_tasks.awaited_futures(task) for task in (gathering, waiting)] == [[inner], [gathering]]
        assert [frame.f_code.co_name for frame in coroutine_frames(gathering.get_coro())] == ["iterate", "generate"]


@on_asyncio
async def test_retrieval():
    future = asyncio.get_running_loop().create_future()
    future.set_exception(LookupError())
    assert asyncio_tasks.has_unretrieved_exception(future)
    future.exception()
    assert not asyncio_tasks.has_unretrieved_exception(future)


@on_asyncio
async def test_timers():
    loop = asyncio.get_running_loop()
    never = loop.create_future()

    async def start(awaitable):
        earlier = [timer.handle for timer in list_timers(loop)]
        task = asyncio.ensure_future(awaitable)
        await asyncio.sleep(0)
        (timer,) = [timer for timer in list_timers(loop) if all(timer.handle is not each for each in earlier)]
        return task, timer

    async def complete_one():
        await next(iter(asyncio.as_completed([never], timeout=HOUR)))

    _, sleep = await start(asyncio.sleep(HOUR))
    task, timeout = await start(asyncio.wait_for(asyncio.Event().wait(), HOUR))
    _, wait = await start(asyncio.wait([never], timeout=HOUR))
    _, as_completed = await start(complete_one())
    assert [timer.is_sleep() for timer in (sleep, timeout, wait, as_completed)] == [True, False, False, False]
    assert (timeout.interrupts(), len(wait.interrupts()), as_completed.abandons()) == ([task], 1, [never])
