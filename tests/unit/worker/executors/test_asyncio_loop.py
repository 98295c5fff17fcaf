"""The asyncio executor, with a real asyncio loop and a fake worker loop that the test runs."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import structlog.testing

from tests.unit.worker.executors.fake_loop import Loop
from tests.unit.worker.jobs import OutcomeRecorder, create_attempt, request_stop
from tq.attempt.outcomes import STOPPED_OUTCOME
from tq.errors import ResourceFailed
from tq.model.enums import COMPLETE, FAIL
from tq.verdicts import Stopped
from tq.worker.attempts.attempt import RunningAttempt
from tq.worker.context import Context, current
from tq.worker.executors.asyncio_loop import AsyncioExecutor
from tq.worker.handlers import Handlers


class Rig:
    def __init__(self) -> None:
        self.loop = Loop()
        self.ends = OutcomeRecorder()
        self.died: list[BaseException] = []
        self.asyncio = AsyncioExecutor(self.ends, self.loop.soon, self.died.append)
        self.handlers = Handlers()
        self.entered = threading.Semaphore(0)

    def start(self, function: Callable[[bytes, Context], Any], number: int = 1, payload: bytes = b"") -> RunningAttempt:
        name = f"{function.__qualname__}-{number}"
        self.handlers.register(name, function, executor="asyncio")
        attempt = create_attempt(self.handlers, name, payload, number)
        self.asyncio.start(attempt)
        return attempt

    def until_entered(self) -> None:
        assert self.entered.acquire(timeout=20)

    def until_ended(self, count: int) -> None:
        self.loop.until(lambda: len(self.ends.outcomes) >= count)

    async def forever(self, payload: bytes, ctx: Context) -> None:
        self.entered.release()
        await asyncio.Event().wait()

    async def quick(self, payload: bytes, ctx: Context) -> bytes:
        await asyncio.sleep(0)
        return payload


@pytest.fixture
def rig() -> Iterator[Rig]:
    rig = Rig()
    rig.asyncio.open({})
    yield rig
    rig.asyncio.close()


def test_handlers_run_concurrently_on_the_asyncio_thread(rig: Rig) -> None:
    threads = set()
    gate: list[asyncio.Event] = []

    async def meet(payload: bytes, ctx: Context) -> bytes:
        threads.add(threading.current_thread().name)
        if not gate:
            gate.append(asyncio.Event())
        if ctx.fence == 1_003:
            gate[0].set()
        await gate[0].wait()
        return payload

    for number in (1, 2, 3):
        rig.start(meet, number, b"%d" % number)
    rig.until_ended(3)
    assert [rig.ends.outcome_of(number)[1][1] for number in (1, 2, 3)] == [b"1", b"2", b"3"]
    assert threads == {"tq-asyncio"}


def test_burst_wakes_each_thread_once(rig: Rig) -> None:
    held = threading.Event()

    async def block(payload: bytes, ctx: Context) -> None:
        rig.entered.release()
        assert held.wait(20)

    rig.start(block, 1)
    rig.until_entered()
    for number in range(2, 102):
        rig.start(rig.quick, number)
    assert len(rig.asyncio._commands) == 100
    held.set()
    while len(rig.asyncio.completions.snapshot()) < 101:
        threading.Event().wait(0.001)
    rig.until_ended(101)
    assert rig.loop.wakes == 1


def test_exception_becomes_the_outcome_and_the_loop_survives(rig: Rig) -> None:
    async def bad(payload: bytes, ctx: Context) -> None:
        await asyncio.sleep(0)
        raise SystemExit("not even this")

    rig.start(bad)
    rig.start(rig.quick, 2, b"on")
    rig.until_ended(2)
    outcome, (error, _permanent, _after) = rig.ends.outcome_of(1)
    assert (outcome, error[:2]) == (FAIL, ["SystemExit", "not even this"])
    assert "in bad" in error[2]
    assert rig.ends.outcome_of(2) == (COMPLETE, ["application/octet-stream", b"on"])


def test_stop_cancels_the_handler_at_its_await(rig: Rig) -> None:
    cleaned = []

    async def cleans(payload: bytes, ctx: Context) -> None:
        try:
            await rig.forever(payload, ctx)
        finally:
            await asyncio.sleep(0)  # asyncio cancels only once, so cleanup code can await.
            cleaned.append(ctx.cancelled)

    attempt = rig.start(cleans)
    rig.until_entered()
    request_stop(attempt)
    rig.asyncio.stop(attempt)
    rig.until_ended(1)
    assert rig.ends.outcome_of(1) == STOPPED_OUTCOME
    assert cleaned == [True]
    rig.asyncio.stop(attempt)  # A late stop has no effect.
    rig.start(rig.quick, 2)
    rig.until_ended(2)


def test_kill_cancels_a_handler_again(rig: Rig) -> None:
    async def stubborn(payload: bytes, ctx: Context) -> None:
        for _ in range(2):
            try:
                await rig.forever(payload, ctx)
            except asyncio.CancelledError:
                if ctx.fence == 0:
                    raise

    attempt = rig.start(stubborn)
    rig.until_entered()
    request_stop(attempt)
    rig.asyncio.stop(attempt)
    rig.until_entered()
    assert rig.ends.outcomes == []
    rig.asyncio.kill(attempt)
    rig.until_ended(1)
    assert rig.ends.outcome_of(1)[0] == COMPLETE, "it returned, in spite of all"


def test_attempt_stopped_before_starting_does_not_run(rig: Rig) -> None:
    held, ran = threading.Event(), []

    async def block(payload: bytes, ctx: Context) -> None:
        rig.entered.release()
        assert held.wait(20)

    async def runs(payload: bytes, ctx: Context) -> None:
        ran.append(1)

    rig.start(block, 1)
    rig.until_entered()
    early = rig.start(runs, 2)
    request_stop(early)
    rig.asyncio.stop(early)
    held.set()
    rig.until_ended(2)
    assert rig.ends.outcome_of(2) == STOPPED_OUTCOME
    assert ran == []


def test_task_cancelled_before_its_first_step_finishes(rig: Rig) -> None:
    """The stop is processed right after the start, in the same loop iteration, so the handler never runs."""
    held, ran = threading.Event(), []

    async def block(payload: bytes, ctx: Context) -> None:
        rig.entered.release()
        assert held.wait(20)

    async def runs(payload: bytes, ctx: Context) -> None:
        ran.append(1)

    rig.start(block, 1)
    rig.until_entered()
    attempt = rig.start(runs, 2)
    rig.asyncio.stop(attempt)  # The context is not cancelled.
    held.set()
    rig.until_ended(2)
    assert rig.ends.outcome_of(2) == STOPPED_OUTCOME
    assert ran == []


def test_unrequested_cancellation_is_a_failure(rig: Rig) -> None:
    async def other() -> None:
        await asyncio.Event().wait()

    async def awaits_another(payload: bytes, ctx: Context) -> None:
        task = asyncio.create_task(other())
        await asyncio.sleep(0)
        task.cancel()
        await task

    async def in_group(payload: bytes, ctx: Context) -> None:
        raise BaseExceptionGroup("several", [asyncio.CancelledError(), ValueError("x")])

    rig.start(awaits_another, 1)
    rig.start(in_group, 2)
    rig.until_ended(2)
    outcome, (error, permanent, _after) = rig.ends.outcome_of(1)
    assert (outcome, error[0], permanent) == (FAIL, "asyncio.exceptions.CancelledError", False)
    assert "in awaits_another" in error[2]
    assert rig.ends.outcome_of(2)[1][0][0] == "ValueError"  # The CancelledError is removed from the group.


def test_current_works_in_child_tasks_and_threads(rig: Rig) -> None:
    async def child(ctx: Context) -> bool:
        await asyncio.sleep(0)
        return current() is ctx

    async def handler(payload: bytes, ctx: Context) -> bytes:
        async with asyncio.TaskGroup() as group:
            task = group.create_task(child(ctx))
        checks = [current() is ctx, task.result(), await asyncio.to_thread(lambda: current() is ctx)]
        return repr(checks).encode()

    for number in (1, 2):
        rig.start(handler, number)
    rig.until_ended(2)
    assert {rig.ends.outcome_of(number)[1][1] for number in (1, 2)} == {b"[True, True, True]"}


def test_unretrieved_exception_is_logged_unless_it_is_stopped(rig: Rig) -> None:
    async def leaves(payload: bytes, ctx: Context) -> None:
        async def bad() -> None:
            raise ValueError("left behind")

        async def suspended() -> None:
            raise Stopped

        tasks = [asyncio.create_task(bad()), asyncio.create_task(suspended())]
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        del tasks

    with structlog.testing.capture_logs() as logs:
        rig.start(leaves)
        rig.until_ended(1)
        rig.start(rig.quick, 2)
        rig.until_ended(2)
    (entry,) = [entry for entry in logs if "unhandled error" in entry["event"]]
    assert entry["log_level"] == "error"
    assert str(entry["exc_info"]) == "left behind"


@pytest.mark.parametrize("mode", [b"exits", b"interrupts", b"stops", b"cancels"])
def test_handler_that_stops_the_loop_affects_no_other(rig: Rig, mode: bytes) -> None:
    async def poison(payload: bytes, ctx: Context) -> bytes:
        async def ends() -> None:
            raise SystemExit(3) if mode == b"exits" else KeyboardInterrupt

        match mode:
            case b"stops":
                asyncio.get_running_loop().stop()
            case b"cancels":
                for task in asyncio.all_tasks() - {asyncio.current_task()}:
                    task.cancel()
            case _:
                left.append(asyncio.get_running_loop().create_task(ends()))
        await asyncio.sleep(0)
        return b"done"

    left: list[asyncio.Task[None]] = []
    with structlog.testing.capture_logs():
        rig.start(poison)
        rig.until_ended(1)
        rig.start(rig.quick, 2, b"on")
        rig.until_ended(2)
    assert [rig.ends.outcome_of(number)[1][1] for number in (1, 2)] == [b"done", b"on"]
    assert not rig.died
    assert all(task.exception() for task in left)


def test_close_cancels_running_handlers() -> None:
    rig = Rig()
    rig.asyncio.open({})
    ended = []

    async def handler(payload: bytes, ctx: Context) -> None:
        try:
            await rig.forever(payload, ctx)
        finally:
            ended.append("handler")

    rig.start(handler)
    rig.until_entered()
    rig.asyncio.cancel_handlers()
    assert ended == ["handler"]
    rig.asyncio.close()
    assert not rig.asyncio._thread.is_alive()


# ---- resources -------------------------------------------------------------------------------------------


def test_resources_close_on_the_loop_after_the_handlers() -> None:
    rig = Rig()
    log: list[Any] = []

    @asynccontextmanager
    async def pool() -> AsyncIterator[str]:
        log.append(asyncio.get_running_loop())
        yield "pool"
        await asyncio.sleep(0)
        log.append("pool closed")

    async def handler(payload: bytes, ctx: Context) -> None:
        assert asyncio.get_running_loop() is log[0]
        try:
            await rig.forever(payload, ctx)
        finally:
            log.append("handler ended")

    assert rig.asyncio.open({"pool": pool}) == {"pool": "pool"}
    rig.start(handler)
    rig.until_entered()
    rig.asyncio.close()
    assert log[1:] == ["handler ended", "pool closed"]


def test_resource_that_crashes_the_loop_fails_startup() -> None:
    rig = Rig()

    async def exits() -> int:
        raise KeyboardInterrupt("no licence")

    with pytest.raises(ResourceFailed, match=r"loop stopped.*KeyboardInterrupt: no licence"):
        rig.asyncio.open({"db": exits})
    rig.asyncio.close()


def test_failing_resource_fails_startup() -> None:
    rig = Rig()
    closed = []

    async def first() -> AsyncIterator[int]:
        yield 1
        closed.append(1)

    async def failing() -> int:
        raise OSError("refused")

    with pytest.raises(ResourceFailed, match="'db': OSError: refused"):
        rig.asyncio.open({"first": first, "db": failing})
    rig.asyncio.close()
    assert closed == [1]
    assert rig.died == []


def test_executor_starts_prefetched_successors(rig: Rig) -> None:
    prefetched: list[RunningAttempt] = []

    def follow(attempt: RunningAttempt) -> RunningAttempt | None:
        attempt.successor = prefetched.pop(0) if prefetched else None
        return attempt.successor

    rig.asyncio._take_successor = follow
    rig.handlers.register("a", rig.quick, executor="asyncio")
    rig.handlers.register("t", lambda payload, ctx: payload)
    prefetched += [create_attempt(rig.handlers, name, b"", number) for number, name in enumerate("aat", 2)]
    others = prefetched[:]
    rig.start(rig.quick)
    rig.until_ended(3)
    assert [number for number, _outcome in rig.ends.outcomes] == [1, 2, 3]
    assert [attempt.is_started_by_executor for attempt in others] == [True, True, False]
