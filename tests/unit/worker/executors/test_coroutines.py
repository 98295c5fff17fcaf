"""The trio executor, with a virtual clock."""

from contextvars import ContextVar
from typing import Any

import structlog
import trio
import trio.testing

from tests.unit.worker.jobs import OutcomeRecorder, create_attempt, request_stop
from tq import step
from tq.attempt.outcomes import STOPPED_OUTCOME
from tq.durable.replay.branches import PREVIOUS_STEP_KEY
from tq.model.enums import COMPLETE, FAIL
from tq.worker.context import Context, current
from tq.worker.executors.coroutines import LEAK_EVENT, TrioExecutor
from tq.worker.handlers import Handlers


class Rig:
    def __init__(self, nursery: trio.Nursery) -> None:
        self.ends = OutcomeRecorder()
        self.coroutines = TrioExecutor(self.ends, nursery)
        self.handlers = Handlers()

    def start(self, type: str, number: int, payload: bytes = b"") -> Any:
        attempt = create_attempt(self.handlers, type, payload, number)
        self.coroutines.start(attempt)
        return attempt


async def sleeper(payload: bytes, ctx: Context) -> bytes:
    await trio.sleep(float(payload))
    return b"slept " + payload


async def at_once(payload: bytes, ctx: Context) -> bytes:
    return payload


async def test_handlers_wait_concurrently(autojump_clock: trio.testing.MockClock, nursery: trio.Nursery) -> None:
    rig = Rig(nursery)
    rig.handlers.register("sleep", sleeper)
    started_s = trio.current_time()
    for number in range(1, 101):
        rig.start("sleep", number, b"10")
    await trio.testing.wait_all_tasks_blocked(0.001)
    await trio.sleep(10)
    await trio.testing.wait_all_tasks_blocked(0.001)
    assert len(rig.ends.outcomes) == 100
    assert trio.current_time() - started_s < 11
    assert rig.ends.outcome_of(7) == (COMPLETE, ["application/octet-stream", b"slept 10"])


async def test_waiting_handler_does_not_block_later_ones(
    autojump_clock: trio.testing.MockClock, nursery: trio.Nursery
) -> None:
    rig = Rig(nursery)
    rig.handlers.register("sleep", sleeper)
    rig.handlers.register("now", at_once)
    rig.start("sleep", 1, b"1000")
    rig.start("now", 2)
    await trio.testing.wait_all_tasks_blocked(0.001)
    rig.start("now", 3)
    rig.start("now", 4)
    await trio.testing.wait_all_tasks_blocked(0.001)
    assert [number for number, _ in rig.ends.outcomes] == [2, 3, 4]


async def test_runners_are_reused(autojump_clock: trio.testing.MockClock, nursery: trio.Nursery) -> None:
    rig = Rig(nursery)
    rig.handlers.register("now", at_once)
    for number in range(1, 301):
        rig.start("now", number)
        if number % 3 == 0:
            await trio.testing.wait_all_tasks_blocked()
    assert len(rig.ends.outcomes) == 300
    assert len(nursery.child_tasks) <= 3


async def test_stop_cancels_the_handler_at_its_await(
    autojump_clock: trio.testing.MockClock, nursery: trio.Nursery
) -> None:
    rig = Rig(nursery)
    rig.handlers.register("sleep", sleeper)
    attempt, other = rig.start("sleep", 1, b"1000"), rig.start("sleep", 2, b"5")
    await trio.testing.wait_all_tasks_blocked()
    request_stop(attempt)
    rig.coroutines.stop(attempt)
    await trio.testing.wait_all_tasks_blocked()
    assert rig.ends.outcomes == [(1, STOPPED_OUTCOME)]
    await trio.sleep(6)
    assert not other.context.cancelled
    assert rig.ends.outcome_of(2)[0] == COMPLETE


async def test_shielded_handler_completes_despite_a_stop(
    autojump_clock: trio.testing.MockClock, nursery: trio.Nursery
) -> None:
    async def shielded(payload: bytes, ctx: Context) -> bytes:
        with trio.CancelScope(shield=True):
            await trio.sleep(10)
        return b"finished"

    rig = Rig(nursery)
    rig.handlers.register("shielded", shielded)
    attempt = rig.start("shielded", 1)
    await trio.testing.wait_all_tasks_blocked()
    request_stop(attempt)
    rig.coroutines.stop(attempt)
    await trio.sleep(11)
    assert rig.ends.outcome_of(1) == (COMPLETE, ["application/octet-stream", b"finished"])
    rig.coroutines.stop(attempt)  # A late stop has no effect.


async def test_stop_does_not_affect_the_runners_next_attempt(
    autojump_clock: trio.testing.MockClock, nursery: trio.Nursery
) -> None:
    rig = Rig(nursery)
    runners = []

    async def stays(payload: bytes, ctx: Context) -> None:
        runners.append(trio.lowlevel.current_task())
        if payload == b"catches":
            try:
                await trio.sleep_forever()
            except trio.Cancelled:
                rig.start("next", 2)  # The same runner picks this up next.
                return
        with trio.CancelScope(shield=True):
            await trio.sleep(10)
        rig.start("next", 2)

    async def next_one(payload: bytes, ctx: Context) -> bytes:
        runners.append(trio.lowlevel.current_task())
        await trio.sleep(10)
        return b"slept"

    rig.handlers.register("stays", stays)
    rig.handlers.register("next", next_one)
    for payload in (b"catches", b"shields"):
        runners.clear()
        rig.ends.outcomes.clear()
        attempt = rig.start("stays", 1, payload)
        await trio.testing.wait_all_tasks_blocked()
        request_stop(attempt)
        rig.coroutines.stop(attempt)
        await trio.sleep(30)
        assert runners[0] is runners[1]
        assert rig.ends.outcome_of(1)[0] == COMPLETE
        assert rig.ends.outcome_of(2) == (COMPLETE, ["application/octet-stream", b"slept"])


async def test_error_during_cancellation_is_the_outcome(
    autojump_clock: trio.testing.MockClock, nursery: trio.Nursery
) -> None:
    async def fails() -> None:
        try:
            await trio.sleep_forever()
        finally:
            raise ValueError("on the way out")

    async def handler(payload: bytes, ctx: Context) -> None:
        async with trio.open_nursery() as inner:
            inner.start_soon(fails)
            inner.start_soon(trio.sleep_forever)

    rig = Rig(nursery)
    rig.handlers.register("t", handler)
    rig.handlers.register("sleep", sleeper)
    attempt = rig.start("t", 1)
    rig.start("sleep", 2, b"10")
    await trio.testing.wait_all_tasks_blocked()
    request_stop(attempt)
    rig.coroutines.stop(attempt)
    await trio.sleep(20)
    outcome, body = rig.ends.outcome_of(1)
    assert outcome == FAIL
    assert "ValueError: on the way out" in body[0][2]
    assert rig.ends.outcome_of(2)[0] == COMPLETE


async def test_attempt_cancelled_before_starting_does_not_run(
    autojump_clock: trio.testing.MockClock, nursery: trio.Nursery
) -> None:
    rig = Rig(nursery)
    ran = []

    async def handler(payload: bytes, ctx: Context) -> None:
        ran.append(1)

    rig.handlers.register("t", handler)
    attempt = rig.start("t", 1)
    request_stop(attempt)
    rig.coroutines.stop(attempt)
    await trio.testing.wait_all_tasks_blocked()
    assert rig.ends.outcome_of(1) == STOPPED_OUTCOME
    assert not ran


async def test_long_batch_yields_to_other_tasks(nursery: trio.Nursery) -> None:
    """This uses the real clock, with handlers that never await and take much longer than a time slice."""
    rig = Rig(nursery)

    async def busy(payload: bytes, ctx: Context) -> None:
        until = trio.current_time() + 0.002
        while trio.current_time() < until:
            pass

    rig.handlers.register("busy", busy)
    for number in range(1, 51):
        rig.start("busy", number)
    turns = 0
    while len(rig.ends.outcomes) < 50:
        await trio.lowlevel.checkpoint()
        turns += 1
    assert turns >= 5


async def test_exception_becomes_the_outcome(autojump_clock: trio.testing.MockClock, nursery: trio.Nursery) -> None:
    async def bad(payload: bytes, ctx: Context) -> None:
        await trio.sleep(1)
        raise ValueError("x")

    rig = Rig(nursery)
    rig.handlers.register("bad", bad)
    rig.start("bad", 1)
    await trio.sleep(2)
    assert rig.ends.outcome_of(1)[0] == FAIL


# ---- current() and other variables ---------------------------------------------------------------------

COLOUR: ContextVar[Any] = ContextVar("colour", default="none")


async def test_context_variables_do_not_leak_between_attempts(nursery: trio.Nursery) -> None:
    """Covers interleaved handlers, and consecutive handlers that share a runner."""
    rig = Rig(nursery)

    async def handler(payload: bytes, ctx: Context) -> bytes:
        seen = [COLOUR.get()]
        COLOUR.set(str(ctx.fence))
        for _ in range(3):
            await trio.lowlevel.checkpoint()
            assert current() is ctx
            seen.append(COLOUR.get())
        seen.append(await trio.to_thread.run_sync(lambda: str(current().fence)))
        return " ".join(seen).encode()

    async def sets_at_once(payload: bytes, ctx: Context) -> bytes:
        before = COLOUR.get()
        COLOUR.set(payload)
        return before.encode()

    rig.handlers.register("t", handler)
    rig.handlers.register("at-once", sets_at_once)
    with trio.fail_after(20):
        for first in (1, 11):
            for number in range(first, first + 5):
                rig.start("t", number)
            for number in range(first + 5, first + 10):
                rig.start("at-once", number, b"x")
            while len(rig.ends.outcomes) < first + 9:
                await trio.lowlevel.checkpoint()
    for number in (*range(1, 6), *range(11, 16)):
        assert rig.ends.outcome_of(number)[1][1].decode() == "none" + f" {1_000 + number}" * 4
    for number in (*range(6, 11), *range(16, 21)):
        assert rig.ends.outcome_of(number)[1][1] == b"none"


async def test_step_state_does_not_leak_between_attempts(nursery: trio.Nursery) -> None:
    rig = Rig(nursery)
    seen = []

    async def function(payload: bytes, ctx: Context) -> None:
        seen.append((trio.lowlevel.current_task(), PREVIOUS_STEP_KEY.get()))
        await a_step()
        assert PREVIOUS_STEP_KEY.get()

    rig.handlers.register("t", function)
    for number in (1, 2):
        rig.start("t", number)
        await trio.testing.wait_all_tasks_blocked()
    assert [number for number, outcome in rig.ends.outcomes if outcome[0] == COMPLETE] == [1, 2]
    assert seen[0] == seen[1], "of a new runner, or known by what the last function did"


@step
async def a_step() -> None: ...


async def test_runner_starts_with_the_workers_variables(nursery: trio.Nursery) -> None:
    rig = Rig(nursery)

    async def look(payload: bytes, ctx: Context) -> bytes:
        return COLOUR.get().encode()  # type: ignore[no-any-return]

    async def sets_and_starts(payload: bytes, ctx: Context) -> None:
        COLOUR.set("left behind")
        rig.start("look", 2)
        await trio.lowlevel.checkpoint()

    rig.handlers.register("look", look)
    rig.handlers.register("t", sets_and_starts)
    rig.start("t", 1)
    await trio.testing.wait_all_tasks_blocked()
    assert rig.ends.outcome_of(2)[1][1] == b"none"


async def test_incomparable_context_values_are_tolerated(nursery: trio.Nursery) -> None:
    rig = Rig(nursery)

    class Odd:
        def __eq__(self, other: object) -> bool:
            raise ValueError("ambiguous")

        def __hash__(self) -> int:
            return 1

    COLOUR.set(Odd())
    rig.coroutines = TrioExecutor(rig.ends, nursery)

    async def handler(payload: bytes, ctx: Context) -> bytes:
        was_odd = isinstance(COLOUR.get(), Odd) and COLOUR.get() is original
        COLOUR.set(Odd())
        return repr(was_odd).encode()

    original = COLOUR.get()
    rig.handlers.register("t", handler)
    for number in (1, 2):
        rig.start("t", number)
        await trio.testing.wait_all_tasks_blocked()
    assert [outcome[1][1] for _number, outcome in rig.ends.outcomes] == [b"True", b"True"]


async def test_current_works_in_child_tasks(nursery: trio.Nursery) -> None:
    rig = Rig(nursery)
    seen: list[Context] = []

    async def child() -> None:
        await trio.lowlevel.checkpoint()
        seen.append(current())

    async def handler(payload: bytes, ctx: Context) -> None:
        async with trio.open_nursery() as inner:
            inner.start_soon(child)

    rig.handlers.register("t", handler)
    attempt = rig.start("t", 1)
    await trio.testing.wait_all_tasks_blocked()
    assert seen == [attempt.context]


async def test_handlers_that_set_no_variables_share_a_runner(nursery: trio.Nursery) -> None:
    rig = Rig(nursery)
    rig.handlers.register("t", at_once)
    for number in range(1, 11):
        rig.start("t", number)
        await trio.testing.wait_all_tasks_blocked()
    assert len(nursery.child_tasks) == 1


async def leaves_scope(payload: bytes, ctx: Context) -> bytes:
    trio.move_on_after(float(payload)).__enter__()
    await trio.sleep(1)
    return b"done"


async def leaves_nursery(payload: bytes, ctx: Context) -> bytes:
    nursery = await trio.open_nursery().__aenter__()
    nursery.start_soon(trio.sleep_forever)
    return b"done"


async def test_leaked_scope_or_nursery_affects_no_other_task(
    autojump_clock: trio.testing.MockClock, nursery: trio.Nursery
) -> None:
    rig = Rig(nursery)
    for handler in (leaves_scope, leaves_nursery, sleeper):
        rig.handlers.register(handler.__name__, handler)
    with structlog.testing.capture_logs() as logs:
        rig.start("leaves_scope", 1, b"5")
        rig.start("leaves_nursery", 2)
        rig.start("leaves_scope", 3, b"0.5")  # Its own leaked scope cancels it.
        for number in range(4, 10):
            rig.start("sleeper", number, b"50")
        await trio.sleep(200)
    assert [rig.ends.outcome_of(number)[1][1] for number in (1, 2)] == [b"done"] * 2
    assert rig.ends.outcome_of(3)[0] == FAIL
    assert {rig.ends.outcome_of(number)[1][1] for number in range(4, 10)} == {b"slept 50"}
    assert {entry["event"] for entry in logs} == {LEAK_EVENT}


async def test_cancelling_the_runners_nursery_fails_only_that_task(
    autojump_clock: trio.testing.MockClock, nursery: trio.Nursery
) -> None:
    async def cancels(payload: bytes, ctx: Context) -> None:
        around = trio.lowlevel.current_task().parent_nursery
        assert around is not None
        around.cancel_scope.cancel()
        await trio.sleep(1)

    async def leaves(payload: bytes, ctx: Context) -> None:
        async def fails() -> None:
            raise ValueError("left behind")

        around = trio.lowlevel.current_task().parent_nursery
        assert around is not None
        around.start_soon(fails)
        await trio.sleep(1)

    rig = Rig(nursery)
    rig.handlers.register("sleep", sleeper)
    rig.handlers.register("cancels", cancels)
    rig.handlers.register("leaves", leaves)
    with structlog.testing.capture_logs() as logs:
        for number, type_ in enumerate(["sleep", "cancels", "leaves", "cancels", "sleep"], 1):
            rig.start(type_, number, b"2")
        await trio.sleep(3)
    assert [rig.ends.outcome_of(number)[0] for number in range(1, 6)] == [COMPLETE, FAIL, FAIL, FAIL, COMPLETE]
    assert rig.ends.outcome_of(2)[1][0][0] == "trio.Cancelled"
    assert [str(line["exc_info"]) for line in logs] == ["left behind"]
