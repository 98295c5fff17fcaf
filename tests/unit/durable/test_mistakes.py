"""Mistakes that silently skip work produce a warning that names the step."""

import asyncio
import itertools
from contextlib import suppress
from typing import Any

import anyio
import pytest
import structlog
import trio

from tq import App, Retry, Snooze, TaskFailed, current, sleep, step
from tq.durable.replay.warnings import FAILED_TRY_EVENT
from tq.testing import memory_broker
from tq.worker.attempts.tracker import STEP_OUTLIVED_EVENT

app = App(runtime="trio")
approval = app.promise("approval", bool)


@app.task(name="child")
async def child() -> None: ...


@step
async def notify() -> None: ...


@app.durable_task(runtime="asyncio")
async def makes_mistake(mistake: str) -> None:
    await sleep(0)
    if mistake == "step":
        notify()  # type: ignore[unused-coroutine, unused-ignore]
    elif mistake == "child":
        child.task()  # type: ignore[unused-awaitable, unused-ignore]
    elif mistake == "promise":
        approval.task()  # type: ignore[unused-awaitable, unused-ignore]
    elif mistake == "dropped step":
        _branch = asyncio.ensure_future(notify())  # noqa: RUF006
    else:
        timer = asyncio.ensure_future(sleep(3))
        await asyncio.sleep(1)
        if mistake == "none":
            timer.cancel()


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize(
    ("mistake", "names"),
    [
        ("step", ["notify"]),
        ("child", ["child"]),
        ("promise", ["approval"]),
        ("dropped step", ["notify"]),
        ("dropped sleep", ["sleep"]),
        ("none", []),
    ],
)
@pytest.mark.usefixtures("lenient_histories")
def test_mistake_in_an_old_history_is_only_logged(mistake: str, names: list[str], caplog: Any) -> None:
    with structlog.testing.capture_logs() as logs, memory_broker() as broker:
        broker.run(app)
        makes_mistake.submit(mistake).result(timeout=10)
        broker.advance(2)
    reports = [entry["step"] for entry in logs if "step" in entry] or caplog.messages
    assert len(reports) == len(names)
    assert all(name in report for name, report in zip(names, reports, strict=True))


@step(undo=child)
async def stubborn() -> None:
    for _ in range(2):
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(10)


@app.durable_task(runtime="asyncio", timeout=1, retry=Retry(max_attempts=1))
async def times_out() -> Any:
    await stubborn()


def test_step_that_outlives_its_attempt_is_logged() -> None:
    with memory_broker() as broker, app.use(broker.client):
        worker = broker.worker(app)
        times_out.submit()
        broker.advance(12)
        assert [fields["step"] for event, fields in worker.log_events if event == STEP_OUTLIVED_EVENT] == ["stubborn"]


@app.durable_task(runtime="asyncio", retry=Retry(max_attempts=1))
async def collects_its_awaitables() -> None:
    waits: list[Any] = []
    waits.extend(map(sleep, [1, 2]))
    waits.extend(itertools.starmap(notify, [()]))
    [waits][0].extend(map(sleep, [3]))
    await asyncio.gather(*waits)


def test_awaitables_that_a_builtin_collects_are_no_mistake() -> None:
    with structlog.testing.capture_logs() as logs, memory_broker() as broker:
        broker.run(app)
        collects_its_awaitables.submit().result(timeout=10)
    assert [entry for entry in logs if "step" in entry] == []


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("runtime", ["trio", "asyncio"])
def test_unawaited_sleep_behind_an_expression_pauses_before_the_next_step(runtime: Any) -> None:
    app, calls = App(runtime="trio"), []

    @step(name="send")
    async def send() -> None:
        calls.append("send")

    @app.durable_task(name="hasty", runtime=runtime, retry=Retry(max_attempts=1))
    async def hasty(has_step: bool) -> None:
        {"nap": sleep}["nap"](60)  # type: ignore[unused-awaitable, unused-ignore]
        if has_step:
            await send()

    with memory_broker() as broker:
        broker.run(app)
        for has_step in (False, True):
            handle = hasty.submit(has_step)
            broker.advance(1)
            assert "`sleep()` was never awaited" in handle.status().divergence.detail
    assert calls == []


@pytest.mark.parametrize("cleanup", ["step", "shielded", "child", "submission", "thread"])
@pytest.mark.parametrize("is_cancelled", [True, False], ids=["cancelled", "suspended"])
def test_cleanup_is_logged_only_if_it_is_skipped(cleanup: str, is_cancelled: bool) -> None:
    app = App(runtime="asyncio")

    async def end() -> None: ...

    end_step, end_task = step(name="end")(end), app.task(name="end")(end)
    calls: dict[str, Any] = {
        "step": end_step,
        "shielded": lambda: asyncio.shield(end_step()),
        "child": end_task.task,
        "submission": end_task.asubmit,
    }

    async def on_loop() -> None:
        try:
            await step(asyncio.sleep)(10)
            await sleep(60)
        finally:
            await calls[cleanup]()

    def in_thread() -> None:
        try:
            if is_cancelled:  # The test's own thread is running this function.
                app.client.cancel(current().id)
                current().wait_cancelled(30)
            sleep(60)
        finally:
            step(name="end")(lambda: None)()

    job = app.durable_task(name="job", wait_for_cleanup=False)(in_thread if cleanup == "thread" else on_loop)
    with structlog.testing.capture_logs() as logs, memory_broker() as broker:
        broker.run(app)
        handle = job.submit()
        broker.advance(1)
        if is_cancelled:
            handle.cancel()
        broker.advance(100)
        assert handle.status().state == ("cancelled" if is_cancelled else "completed")
    assert [entry["step"] for entry in logs if "step" in entry] == (["end"] if is_cancelled else [])


@pytest.mark.parametrize("decorator", ["task", "durable_task"])
@pytest.mark.parametrize(
    ("case", "state", "call_count"),
    [
        ("no cleanup", "completed", 2),
        ("retry after", "completed", 2),
        ("caught", "completed", 1),
        ("caught later", "completed", 1),
        ("raised again", "dead", 1),
        ("task group", "dead", 1),
        ("own snooze", "scheduled", 1),
    ],
)
def test_snooze_never_repeats_silently(decorator: str, case: str, state: str, call_count: int) -> None:
    app, calls, runs = App(runtime="asyncio"), [], itertools.count()

    @step(name="resize", retry=Retry())
    async def resize() -> None:
        calls.append(1)
        if len(calls) == 1:
            raise Retry.after(60) if case == "retry after" else Snooze(60)

    async def job() -> None:
        try:
            if case == "task group":
                async with asyncio.TaskGroup() as group:
                    group.create_task(resize())
            else:
                await resize()
        except Snooze as error:
            if case != "no cleanup":
                await notify()
            if case == "own snooze":
                raise Snooze(600) from error
            if case != "caught" and not (case == "caught later" and next(runs)):
                raise
        except ExceptionGroup:
            await notify()
            raise
        finally:
            if case == "retry after":
                await notify()

    task = getattr(app, decorator)(name="job")(job)
    with structlog.testing.capture_logs() as logs, memory_broker() as broker:
        broker.run(app)
        handle = task.submit()
        broker.advance(100)
        assert (handle.status().state, len(calls)) == (state, call_count)
        if state == "dead":
            assert handle.status().reason == "futile"
            assert handle.explain().facts["is_error_replayed"]
            with pytest.raises(TaskFailed, match="`resize`"):
                handle.result()
            app.handle(broker.client.run_again(handle.id).id).result(timeout=10)
    is_reported = case not in ("no cleanup", "retry after", "caught")
    reported = [entry["step"] for entry in logs if "step" in entry and entry["event"] != FAILED_TRY_EVENT]
    assert reported == ["resize"] * is_reported


@pytest.mark.parametrize(
    ("runtime", "library"), [("asyncio", asyncio), ("asyncio", anyio), ("trio", trio), ("trio", anyio)]
)
@pytest.mark.parametrize("is_busy", [False, True])
def test_branches_that_wait_for_each_other_are_not_reported(runtime: Any, library: Any, is_busy: bool) -> None:
    app = App(runtime=runtime)

    @app.durable_task(name="job")
    async def job() -> None:
        event, locks = library.Event(), [library.Lock(), library.Semaphore(1), library.Condition()]

        async def acquire(lock: Any) -> None:
            async with lock:
                pass

        async def wait() -> None:
            await (library.sleep(30) if is_busy else event.wait())

        async with anyio.create_task_group() as group, locks[0], locks[1], locks[2]:
            for lock in locks:
                group.start_soon(acquire, lock)
            group.start_soon(wait)
            group.start_soon(event.wait)
            await sleep(60)
            event.set()

    with structlog.testing.capture_logs() as logs, memory_broker() as broker:
        broker.run(app)
        job.submit().result(timeout=200)
    assert len([entry for entry in logs if entry["log_level"] == "warning"]) == is_busy
