"""Tests for the ``retry`` and ``timeout`` options of ``step``."""

import asyncio
import threading
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import anyio
import pytest

from tq import App, Fatal, Retry, TaskFailed, current, step
from tq.attempt.interrupt import interrupt
from tq.durable.operations import step_tries
from tq.errors import InvalidRequest
from tq.testing import memory_broker
from tq.util.interrupt_safe import Event
from tq.verdicts import Stopped

pytestmark = pytest.mark.usefixtures("unchecked_histories")  # The plain tasks stand for those of earlier releases.

ONCE = Retry(max_attempts=1)
HOURLY = Retry(max_attempts=3, backoff_base=3_600, jitter=0)
each_decorator = pytest.mark.parametrize("decorator", ["task", "durable_task"])
each_runtime = pytest.mark.parametrize("runtime", ["def", "trio", "asyncio"])


def declare(app: App, decorator: str, runtime: str, body: Callable[[], Any], policy: Retry, **options: Any) -> Any:
    """Declare a task that calls ``body`` in a step with this retry policy."""

    async def async_body() -> Any:
        return body()

    def blocking() -> Any:
        return step(name="call", retry=policy)(body)()

    async def awaiting() -> Any:
        return await step(name="call", retry=policy)(async_body)()

    if runtime == "def":
        return getattr(app, decorator)(name="job", **options)(blocking)
    return getattr(app, decorator)(name="job", runtime=runtime, **options)(awaiting)


def failing(step_ids: list[str], failures: int, error: Exception | None = None) -> Callable[[], str]:
    def body() -> str:
        step_ids.append(current().step_id)
        if len(step_ids) <= failures:
            raise error or ConnectionError(f"try {len(step_ids)}")
        return "done"

    return body


@each_decorator
@each_runtime
def test_step_is_retried_with_the_same_id_within_one_attempt(decorator: str, runtime: str) -> None:
    app, step_ids = App(), []
    job = declare(app, decorator, runtime, failing(step_ids, 2), Retry(backoff_base=0.1), retry=ONCE)
    with memory_broker() as broker:
        broker.run(app)
        handle = job.submit()
        assert handle.result() == "done"
        assert step_ids == step_ids[:1] * 3
        assert [(info.outcome, info.retries) for info in app.client.steps(handle.id).steps] == [("completed", 2)]


@each_decorator
@each_runtime
def test_backoff_suspends_and_tries_survive_a_crash(decorator: str, runtime: str) -> None:
    app, step_ids = App(), []
    job = declare(app, decorator, runtime, failing(step_ids, 99), HOURLY, retry=ONCE)
    with memory_broker() as broker:
        worker = broker.run(app)
        handle = job.submit()
        broker.advance(3_000)
        assert (handle.status().state, len(step_ids)) == ("waiting", 1)
        worker.kill()
        broker.run(app)
        broker.advance(1_000)
        assert len(step_ids) == 2
        with pytest.raises(TaskFailed, match="try 3"):
            handle.result()
        assert step_ids == step_ids[:1] * 3


@each_decorator
@pytest.mark.parametrize("backoff", [0, 3_600])
def test_each_attempt_of_the_task_has_all_tries(decorator: str, backoff: int) -> None:
    app, step_ids = App(), []
    policy = Retry(max_attempts=3, backoff_base=backoff)
    job = declare(app, decorator, "trio", failing(step_ids, 99), policy, retry=Retry(max_attempts=2))
    with memory_broker() as broker:
        broker.run(app)
        with pytest.raises(TaskFailed, match="try 6"):
            job.submit().result()


@pytest.mark.parametrize("error", [Fatal("declined"), KeyError("declined")])
def test_permanent_error_is_not_retried(error: Exception) -> None:
    app, step_ids = App(), []
    job = declare(app, "durable_task", "def", failing(step_ids, 99, error), HOURLY, give_up_on=KeyError)
    with memory_broker() as broker:
        broker.run(app)
        with pytest.raises(TaskFailed, match="declined"):
            job.submit().result()
        assert len(step_ids) == 1


@each_decorator
@pytest.mark.parametrize("runtime", ["trio", "asyncio"])
def test_concurrent_steps_back_off_independently(decorator: str, runtime: str) -> None:
    app, tries = App(), []

    async def call(seconds: int) -> None:
        tries.append(seconds)
        if tries.count(seconds) < 3:
            raise ConnectionError

    @getattr(app, decorator)(runtime=runtime, retry=ONCE)
    async def job() -> None:
        async with anyio.create_task_group() as branches:
            for seconds in (1_000, 1, 100):
                policy = Retry(max_attempts=3, backoff_base=seconds, jitter=0)
                branches.start_soon(step(name="call", retry=policy)(call), seconds)

    with memory_broker() as broker:
        broker.run(app)
        job.submit().result()
        assert tries[3:] == [1, 1, 100, 100, 1_000, 1_000]


def test_durable_task_pauses_if_arguments_change_during_a_backoff() -> None:
    app, step_ids = App(), []

    @app.durable_task
    def job() -> None:
        step(name="call", retry=HOURLY)(lambda _runs: failing(step_ids, 1)())(len(step_ids))

    with memory_broker() as broker:
        broker.run(app)
        handle = job.submit()
        broker.advance(3_700)
        assert (handle.status().durable_status, len(step_ids)) == ("paused", 1)


def test_retry_after_replaces_the_backoff() -> None:
    app, step_ids = App(), []
    job = declare(app, "durable_task", "trio", failing(step_ids, 1, Retry.after(60)), HOURLY)
    with memory_broker() as broker:
        broker.run(app)
        handle = job.submit()
        broker.advance(50)
        assert len(step_ids) == 1
        broker.advance(20)
        assert handle.status().state == "completed"


@each_decorator
def test_retried_step_is_compensated_once(decorator: str) -> None:
    app, step_ids, undone = App(), [], []

    @app.task
    def release() -> None:
        undone.append(current().step_id)

    @getattr(app, decorator)(retry=ONCE)
    def job() -> None:
        step(name="reserve", retry=HOURLY, undo=release)(failing(step_ids, 99))()

    with memory_broker() as broker:
        broker.run(app)
        job.submit()
        broker.advance(200_000)
        assert (len(step_ids), undone) == (3, step_ids[:1])


@pytest.mark.parametrize("runtime", ["trio", "asyncio"])
def test_timeout_cancels_each_try_of_a_coroutine(runtime: Any) -> None:
    app, tries = App(), []

    @step(name="hang", retry=Retry(max_attempts=2), timeout=10)
    async def hang() -> None:
        tries.append(current().step_id)
        await anyio.sleep(60)

    @app.durable_task(runtime=runtime)
    async def job() -> int:
        with pytest.raises(TimeoutError, match="step hang"):
            await hang()
        return len(tries)

    with memory_broker() as broker:
        broker.run(app)
        assert job.submit().result() == 2


def test_timeout_raises_timeout_error_during_the_cleanup_of_a_cancelled_asyncio_task() -> None:
    app = App()

    @step(name="release", timeout=10)
    async def release() -> None:
        await asyncio.sleep(60)

    async def reserve() -> None:
        try:
            await asyncio.sleep(60)
        finally:
            await release()

    @app.durable_task(name="job", runtime="asyncio", retry=ONCE)
    async def job() -> str:
        branch = asyncio.create_task(reserve())
        await asyncio.sleep(0)
        branch.cancel()
        (error,) = await asyncio.gather(branch, return_exceptions=True)
        return type(error).__name__

    with memory_broker() as broker:
        broker.run(app)
        assert job.submit().result() == "TimeoutError"


def test_timeout_abandons_a_blocked_thread() -> None:
    app, unblock, exited, continued = App(), threading.Event(), threading.Event(), []

    @step(name="block", timeout=0.5)
    def block() -> None:
        try:
            unblock.wait(60)
            continued.append(True)
        finally:
            exited.set()

    @step(name="quick", timeout=60)
    def quick(seconds: int) -> bool:
        current().wait_cancelled(seconds)
        return current().step_id != current().id

    @app.durable_task(retry=ONCE)
    def job() -> bool:
        with pytest.raises(TimeoutError, match="step block"):
            block()
        with pytest.raises(TimeoutError, match="step quick"):
            quick(61)
        return quick(1)

    with memory_broker() as broker:
        broker.run(app)
        assert job.submit().result()
    unblock.set()
    assert exited.wait(60)
    assert not continued


@pytest.mark.parametrize(("timeout_ms", "blocked_s", "has_waited"), [(2, 0.1, True), (1, 60, False)])
def test_interrupted_caller_waits_for_the_step_until_its_timeout(
    timeout_ms: int, blocked_s: float, has_waited: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    caller, is_interrupted, has_returned, has_ended = threading.get_ident(), Event(), Event(), Event()
    monkeypatch.setattr(step_tries, "RealClock", lambda: SimpleNamespace(monotonic_ms=is_interrupted.is_set))

    def request() -> None:
        try:
            interrupt(caller)
            while not has_returned.wait(0.001):
                pass
        except Stopped:
            is_interrupted.set()
            has_returned.wait(blocked_s)
            has_ended.set()

    with pytest.raises(Stopped):
        step_tries.call_with_timeout(request, "request", timeout_ms, lambda: 0)
    assert has_ended.is_set() == has_waited
    has_returned.set()


@pytest.mark.parametrize("options", [{"retry": 3}, {"retry": Retry(max_attempts=0)}, {"timeout": 0}, {"timeout": "1"}])
def test_invalid_option_is_rejected(options: dict[str, Any]) -> None:
    with pytest.raises(InvalidRequest):
        step(**options)(len)
