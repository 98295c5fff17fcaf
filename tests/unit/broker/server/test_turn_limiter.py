"""Tests for the limit on the work of one turn of the event loop."""

from collections import Counter
from functools import partial

import pytest
import trio
import trio.testing

from tq.broker.server.turn_limiter import TurnLimiter


class Turns(trio.abc.Instrument):
    count = 0

    def before_io_wait(self, timeout: float) -> None:
        self.count += 1


async def test_thousands_of_ready_tasks_are_spread_over_turns() -> None:
    limiter, turns, per_turn = TurnLimiter(10), Turns(), Counter()
    trio.lowlevel.add_instrument(turns)

    async def work() -> None:
        await limiter.wait()
        per_turn[turns.count] += 1

    async with trio.open_nursery() as nursery:
        for _ in range(3_000):
            nursery.start_soon(work)
    assert list(per_turn.values()) == [10] * 300


@pytest.mark.parametrize("count", [1, 3, 5])
async def test_turns_with_half_of_the_limit_never_wait(count: int) -> None:
    limiter = TurnLimiter(10)
    for _ in range(20):
        assert [limiter.try_proceed() for _ in range(count)] == [True] * count
        await trio.testing.wait_all_tasks_blocked()


async def test_new_clients_go_last_and_newest_first() -> None:
    limiter, arrived, served = TurnLimiter(1), [], []

    async def work(name: str) -> None:
        arrived.append(name)
        await limiter.wait(is_new_client=name.startswith("new"))
        served.append(name)

    async with trio.open_nursery() as nursery:
        for name in ("new 1", "started 1", "new 2", "started 2", "new 3", "started 3"):
            nursery.start_soon(partial(work, name))
    first, *waited = arrived
    new = [name for name in waited if name.startswith("new")]
    assert served == [first, *(name for name in waited if name not in new), *reversed(new)]


async def test_cancelled_waiter_uses_no_capacity() -> None:
    limiter = TurnLimiter(1)
    assert limiter.try_proceed()
    with trio.CancelScope() as scope:
        scope.cancel()
        await limiter.wait()
    await trio.testing.wait_all_tasks_blocked()
    assert limiter.try_proceed()
