from collections.abc import Callable
from contextlib import suppress

import pytest
import trio
import trio.testing

from tq import limits
from tq.errors import Backpressure
from tq.raft.transport.preauth_throttle import (
    BURST_S,
    CPU_SHARE,
    IDLE_SHARE,
    POLL_S,
    WAIT_TIMEOUT_S,
    AcceptLimiter,
    Metered,
    PreauthBudget,
    PreauthTicket,
)

HANDSHAKE_S = 0.004
Arrive = Callable[[PreauthTicket], object]


def busy() -> PreauthBudget:
    """Return a throttle whose event loop is never idle."""
    return PreauthBudget(trio.current_time)


async def visit(budget: PreauthBudget, arrive: Arrive, address: str = "192.0.2.1") -> None:
    one = PreauthTicket(budget, address)
    await one.wait_for_budget()
    one.spend(HANDSHAKE_S)
    arrive(one)
    one.close()


async def test_thousand_clients_are_not_throttled(autojump_clock: object) -> None:
    budget = PreauthBudget()
    started_s = trio.current_time()
    async with trio.open_nursery() as nursery:
        for number in range(1_000):
            nursery.start_soon(visit, budget, PreauthTicket.on_authenticated, f"192.0.2.{number}")
    assert trio.current_time() - started_s < 1


async def test_unthrottled_connection_does_not_yield(autojump_clock: object) -> None:
    with trio.testing.assert_no_checkpoints():
        await PreauthBudget().wait_for_budget()


async def test_idle_loop_raises_budget(autojump_clock: object) -> None:
    for budget, waits_s in ((busy(), 0.04 / CPU_SHARE), (PreauthBudget(lambda: 0.0), 0.04 / (CPU_SHARE + IDLE_SHARE))):
        await budget.wait_for_budget()
        budget.charge(BURST_S + 0.04)
        started_s = trio.current_time()
        await budget.wait_for_budget()
        assert trio.current_time() - started_s == pytest.approx(waits_s, abs=0.1)


async def test_unauthenticated_connections_are_limited_to_budget(autojump_clock: object) -> None:
    budget = busy()
    arrivals = [0]

    def count(_visit: PreauthTicket) -> None:
        arrivals[0] += 1

    async def attempt() -> None:
        while True:
            with suppress(Backpressure):
                await visit(budget, count)

    with trio.move_on_after(100):
        async with trio.open_nursery() as nursery:
            for _ in range(10):
                nursery.start_soon(attempt)
    assert arrivals[0] * HANDSHAKE_S == pytest.approx(BURST_S + CPU_SHARE * 100, rel=0.1)


async def test_flood_admits_newest_and_rejects_oldest(autojump_clock: object) -> None:
    budget = busy()
    budget.charge(BURST_S + CPU_SHARE * (WAIT_TIMEOUT_S - 0.1))
    order: list[int] = []

    async def attempt(number: int) -> None:
        try:
            await visit(budget, lambda _visit: order.append(number))
        except Backpressure:
            order.append(-number)

    async with trio.open_nursery() as nursery:
        for number in (1, 2, 3):
            nursery.start_soon(attempt, number)
            await trio.sleep(0.01)
    assert (order[0], sorted(order[1:])) == (3, [-2, -1])


async def test_known_address_is_not_throttled(autojump_clock: object) -> None:
    budget = busy()
    await visit(budget, PreauthTicket.on_authenticated)
    budget.charge(100)
    with trio.fail_after(0.1):
        await visit(budget, PreauthTicket.on_authenticated)
        await visit(budget, lambda _visit: None)
    with pytest.raises(Backpressure):  # it did not authenticate, so the next connection is throttled again
        await visit(budget, PreauthTicket.on_authenticated)


async def test_work_per_connection_is_measured(autojump_clock: object) -> None:
    used_s = [0.0]
    started_s = trio.current_time()
    budget = PreauthBudget(lambda: trio.current_time() + used_s[0])
    one = PreauthTicket(budget, "192.0.2.1")

    async def work() -> str:
        used_s[0] += 50  # not yet known to be silent
        await one.wait_for_budget()
        used_s[0] += 1
        await trio.sleep(1)
        used_s[0] += 1
        with trio.move_on_after(1) as scope:
            await trio.sleep_forever()
        assert scope.cancelled_caught, "what ends the waiting arrives"
        return "done"

    assert await Metered(one, work()) == "done"
    one.close()
    with pytest.raises(Backpressure):
        await budget.wait_for_budget()
    await trio.sleep((2 - BURST_S) / CPU_SHARE - 2 * WAIT_TIMEOUT_S)
    await budget.wait_for_budget()
    assert trio.current_time() - started_s == pytest.approx((2 - BURST_S) / CPU_SHARE, abs=1)


async def test_earlier_work_does_not_delay_waiters(autojump_clock: object) -> None:
    """Otherwise one flood would lock clients out for hours."""
    budget = PreauthBudget(lambda: 1_000 + trio.current_time())
    budget.charge(BURST_S + 0.01)
    for _ in range(2):
        one = PreauthTicket(budget, "192.0.2.1")
        with trio.fail_after(1):
            await Metered(one, one.wait_for_budget())
        one.close()


async def test_cancelled_waiter_leaves_no_task(autojump_clock: object) -> None:
    polls = [0]

    def used_s() -> float:
        polls[0] += 1
        return trio.current_time()

    budget = PreauthBudget(used_s)
    budget.charge(100)
    for _ in range(100):
        with trio.move_on_after(0.001):
            await budget.wait_for_budget()
    polls[0] = 0
    with trio.move_on_after(1):
        await budget.wait_for_budget()
    assert polls[0] <= 1 / POLL_S + 1


def test_burst_rejects_unknown_addresses_only():
    budget = PreauthBudget()
    limiter = AcceptLimiter(budget, 0)
    for _ in range(5 * limits.HANDSHAKES_MAX):
        assert limiter.admit("192.0.2.1", 0)
        limiter.on_authenticated()
    flood = limits.HANDSHAKES_MAX - limits.HANDSHAKES_PER_S
    assert [limiter.admit("192.0.2.1", 0) is None for _ in range(flood + 1)][-2:] == [False, True]
    assert [limiter.admit("192.0.2.1", 1) is None for _ in range(limits.HANDSHAKES_PER_S + 1)][-2:] == [False, True]
    budget.add_exemption("192.0.2.1")
    assert [limiter.admit("192.0.2.1", 1) is None for _ in range(2)] == [False, True], "as often as there were clients"


def test_flood_from_one_address_does_not_block_others():
    limiter = AcceptLimiter(PreauthBudget(), 0)
    while limiter.admit("192.0.2.1", 0):
        pass
    others = [limiter.admit(f"192.0.3.{number}", 0) is None for number in range(limits.HANDSHAKES_PER_S + 1)]
    assert others == [False] * limits.HANDSHAKES_PER_S + [True], "and if it comes from everywhere there is a bound, too"


async def test_expected_connection_is_not_throttled(autojump_clock: object) -> None:
    budget = busy()
    limiter = AcceptLimiter(budget, 0)
    while limiter.admit("192.0.2.1", 0):
        pass
    budget.charge(100)
    budget.add_exemption("192.0.2.2")
    expected = limiter.admit("192.0.2.2", 0)
    assert expected
    with trio.fail_after(0.1):
        await expected.wait_for_budget()


async def test_rejected_waiters_do_not_keep_the_budget_negative(autojump_clock: object) -> None:
    budget = busy()
    budget.charge(BURST_S + CPU_SHARE * (WAIT_TIMEOUT_S + 1))

    async def time_out() -> None:
        ticket = PreauthTicket(budget, "192.0.2.1")
        with pytest.raises(Backpressure):
            await ticket.wait_for_budget()
        ticket.spend(HANDSHAKE_S / 4)  # The cost of rejecting it.
        ticket.close()

    async with trio.open_nursery() as nursery:
        for _ in range(1_000):
            nursery.start_soon(time_out)
    with trio.fail_after(2):
        await visit(budget, PreauthTicket.on_authenticated)


async def test_clients_that_give_up_do_not_throttle_the_others(autojump_clock: object) -> None:
    budget = busy()
    started_s = trio.current_time()
    for number in range(3_000):
        await visit(budget, PreauthTicket.on_authenticated if number % 3 else PreauthTicket.close, f"host {number}")
    assert trio.current_time() - started_s < 1


async def test_mass_abandonment_leaves_no_long_debt(autojump_clock: object) -> None:
    budget = busy()

    async def handshake(number: int, finish: Arrive) -> None:
        ticket = PreauthTicket(budget, f"host {number}")
        with suppress(Backpressure):
            await ticket.wait_for_budget()
            await trio.sleep(0.1)
            ticket.spend(HANDSHAKE_S)
            finish(ticket)

    for number in range(50):
        await handshake(number, PreauthTicket.on_authenticated)
    async with trio.open_nursery() as nursery:
        for number in range(1_000, 2_000):
            nursery.start_soon(handshake, number, PreauthTicket.close)
    with trio.fail_after(1):
        await visit(budget, PreauthTicket.on_authenticated)
