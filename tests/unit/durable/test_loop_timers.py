"""Every form of timeout around a durable wait prevents a suspension, fires, and is expired at once by a replay."""

import asyncio
import math
import weakref
from contextlib import suppress

import anyio
import pytest
import trio

from tests.unit.runtime.removal import remove
from tq import App, Retry, sleep, step
from tq.durable.replay.cancellations import has_loop_timeout, track_timeouts
from tq.runtime import asyncio_tasks, asyncio_timers, trio_scopes
from tq.runtime.asyncio_timers import list_timers
from tq.testing import memory_broker
from tq.worker.context import CURRENT, Context
from tq.worker.executors.coroutines import TrioExecutor

HOUR = 3600
TIMEOUT_S = 8  # Longer than the idle period after which a task is suspended.

# ---- Timeouts, each of which takes the wait and a number of seconds ----------------------------------


async def asyncio_timeout(wait, seconds):
    async with asyncio.timeout(seconds):
        await wait()


async def asyncio_timeout_at(wait, seconds):
    async with asyncio.timeout_at(asyncio.get_running_loop().time() + seconds), asyncio.TaskGroup() as group:
        group.create_task(wait())


async def asyncio_reschedule(wait, seconds):
    async with asyncio.timeout(None) as timeout:
        task = asyncio.create_task(wait())
        await asyncio.sleep(0)
        timeout.reschedule(asyncio.get_running_loop().time() + seconds)
        await task


async def asyncio_wait_for(wait, seconds):
    await asyncio.wait_for(asyncio.gather(wait()), seconds)


async def asyncio_wait(wait, seconds):
    task = asyncio.create_task(wait())
    await asyncio.wait([task], timeout=seconds)
    task.cancel()
    await task


async def asyncio_as_completed(wait, seconds):
    task = asyncio.create_task(wait())
    with suppress(TimeoutError):
        async with asyncio.timeout(10 * seconds):
            for answer in asyncio.as_completed([task], timeout=seconds):
                await answer
    task.cancel()
    await task


async def asyncio_only_as_completed(wait, seconds):
    task = asyncio.create_task(wait())
    with suppress(TimeoutError):
        await next(iter(asyncio.as_completed([task], timeout=seconds)))
    task.cancel()
    await task


async def asyncio_call_later(wait, seconds):
    task = asyncio.create_task(wait())
    asyncio.get_running_loop().call_later(seconds, task.cancel)
    await task


async def anyio_around_a_task(wait, seconds):
    with anyio.fail_after(seconds):
        await asyncio.create_task(wait())


async def anyio_move_on_after(wait, seconds):
    with anyio.move_on_after(seconds):
        await wait()


async def anyio_late_deadline(wait, seconds):
    async with anyio.create_task_group() as group:
        group.start_soon(wait)
        await anyio.sleep(seconds / 100)
        group.cancel_scope.deadline = anyio.current_time() + seconds


async def trio_move_on_after(wait, seconds):
    with trio.move_on_after(seconds):
        await wait()


async def trio_fail_at(wait, seconds):
    with trio.fail_at(trio.current_time() + seconds):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait)


async def own_callback(wait, seconds):
    task = asyncio.create_task(wait())
    asyncio.get_running_loop().call_later(seconds, lambda: task.cancel("too late"))
    await task


async def trio_concurrent_with_wait(wait, seconds):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait)
        with trio.move_on_after(seconds):
            await trio.Event().wait()
        nursery.cancel_scope.cancel()


ASYNCIO_FORMS = [
    *(asyncio_timeout, asyncio_timeout_at, asyncio_reschedule, asyncio_wait_for, asyncio_wait, asyncio_call_later),
    *(asyncio_as_completed, asyncio_only_as_completed, anyio_around_a_task, anyio_move_on_after),
]
TRIO_FORMS = [trio_move_on_after, trio_fail_at, anyio_move_on_after]


def run_twice(runtime, form):
    """Let a durable wait time out, and force a replay. Return the seconds that the timeout took in each run."""
    app, seconds, reports = App(runtime="trio"), [], []
    approval = app.promise("approval", bool)

    async def wait():
        await approval.task()

    @step(name="report")
    async def report():
        reports.append("timed out")

    @app.durable_task(name="sell", runtime=runtime, retry=Retry(max_attempts=1))
    async def sell() -> None:
        started = anyio.current_time()
        with suppress(TimeoutError, trio.TooSlowError, asyncio.CancelledError):
            await form(wait, TIMEOUT_S)
        seconds.append(round(anyio.current_time() - started))
        await report()
        await sleep(10)

    with memory_broker(lease=HOUR) as broker, app.use(broker.client):
        broker.worker(app)
        sell.submit().result(timeout=2 * HOUR)
    assert reports == ["timed out"]
    return seconds


@pytest.mark.parametrize(
    ("runtime", "form"), [("asyncio", form) for form in ASYNCIO_FORMS] + [("trio", form) for form in TRIO_FORMS]
)
def test_timeout_fires_and_a_replay_does_not_wait_for_it(runtime, form):
    assert run_twice(runtime, form) == [TIMEOUT_S, 0]


@pytest.mark.parametrize(
    ("runtime", "form"),
    [
        ("asyncio", own_callback),
        ("asyncio", anyio_late_deadline),
        ("trio", anyio_late_deadline),
        ("trio", trio_concurrent_with_wait),
    ],
)
def test_handmade_timeout_fires_and_a_replay_waits_for_it(runtime, form):
    assert run_twice(runtime, form) == [TIMEOUT_S, TIMEOUT_S]


@pytest.mark.parametrize(
    ("capability", "runtime", "form"),
    [
        (asyncio_tasks.ANYIO_SCOPES, "asyncio", anyio_around_a_task),
        (trio_scopes.CANCEL_SCOPES, "trio", trio_move_on_after),
    ],
)
def test_replay_waits_for_a_timeout_that_it_cannot_find(monkeypatch, capability, runtime, form):
    remove(monkeypatch, capability)
    assert run_twice(runtime, form) == [TIMEOUT_S, TIMEOUT_S]


@pytest.mark.parametrize("runtime", ["trio", "asyncio"])
def test_branch_in_a_plain_sleep_does_not_prevent_a_suspension(runtime):
    app = App(runtime="trio")

    @app.durable_task(name="nap", runtime=runtime)
    async def nap() -> None:
        async with anyio.create_task_group() as group:
            group.start_soon(tick)
            await sleep(HOUR)

    async def tick():
        await anyio.sleep(HOUR)

    with memory_broker(lease=HOUR) as broker, app.use(broker.client):
        broker.worker(app)
        handle = nap.submit()
        broker.advance(10)
        assert handle.status().state == "waiting"


LIBRARY = """
class Pool:
    __slots__ = ("task",)

    def tick(self):
        if self.task is not None:
            self.task.cancel()
"""


@pytest.mark.parametrize(
    ("directory", "has_task", "state"),
    [("site-packages", False, "waiting"), ("site-packages", True, "running"), ("project", False, "running")],
)
def test_housekeeping_timer_of_a_library_does_not_prevent_a_suspension(directory, has_task, state):
    app, library = App(runtime="trio"), {}
    exec(compile(LIBRARY, f"/{directory}/pool.py", "exec"), library)

    @app.durable_task(name="nap", runtime="asyncio")
    async def nap() -> None:
        pool = library["Pool"]()
        pool.task = asyncio.current_task() if has_task else None
        asyncio.get_running_loop().call_later(HOUR, pool.tick)
        await sleep(20)

    with memory_broker(lease=HOUR) as broker, app.use(broker.client):
        broker.worker(app)
        handle = nap.submit()
        broker.advance(10)
        assert handle.status().state == state
        handle.result()


# ---- Real loops --------------------------------------------------------------------------------------


def new_context() -> Context:
    return Context(bytes(16), "t", "q", 1, 0, 1, None, {})


@pytest.fixture(params=["asyncio", "uvloop"])
def runner(request):
    with asyncio.Runner(loop_factory=pytest.importorskip(request.param).new_event_loop) as runner:
        track_timeouts(runner.get_loop())
        yield runner


@pytest.mark.parametrize("form", [*ASYNCIO_FORMS, own_callback])
def test_timeout_is_found_for_its_attempt_also_from_a_thread(runner, form):
    context, found = new_context(), []

    async def look():
        for _ in range(3):
            await asyncio.sleep(0)
        found.extend([has_loop_timeout(context), has_loop_timeout(new_context())])
        found.append(await asyncio.to_thread(has_loop_timeout, context))
        main.cancel()

    async def run():
        CURRENT.set(context)
        found.append(has_loop_timeout(context))
        await form(look, HOUR)

    main = runner.get_loop().create_task(run())
    runner.run(asyncio.wait([main]))
    assert found == [False, True, False, True]


def test_finished_timers_are_forgotten(runner):
    async def run():
        loop, fired, argument = asyncio.get_running_loop(), asyncio.Event(), {1}
        reference = weakref.ref(argument)
        loop.call_at(loop.time() + HOUR, print, argument).cancel()
        del argument
        kept_handle = loop.call_later(0.001, fired.set)
        assert [timer.handle for timer in list_timers(loop)] == [kept_handle]
        await fired.wait()
        return list_timers(loop), reference()

    assert runner.run(run()) == ([], None)


def test_loop_with_unknown_timers_prevents_a_suspension(monkeypatch):
    async def look():
        return has_loop_timeout(new_context())

    assert not asyncio.run(look())
    monkeypatch.setattr(asyncio_timers, "_has_timer_heap", lambda loop: False)
    assert asyncio.run(look())


def test_trio_timeout_around_a_thread_is_found_from_that_thread():
    context, found = new_context(), []

    async def handler():
        CURRENT.set(context)
        for seconds in (math.inf, HOUR):
            with trio.move_on_after(seconds):
                found.append(await trio.to_thread.run_sync(has_loop_timeout, context, abandon_on_cancel=True))

    async def serve():
        async with trio.open_nursery() as nursery:
            TrioExecutor(print, nursery)
            nursery.start_soon(handler)

    trio.run(serve)
    assert found == [False, True]
