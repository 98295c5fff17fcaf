"""Trio's scheduling order is repeatable, and trio still runs if tq cannot arrange that."""

from contextlib import ExitStack, nullcontext

import pytest
import trio
from trio._core import _run

from tests.unit.runtime.removal import assert_probe_fails
from tq.runtime import trio_order
from tq.runtime.trio_order import TASK_ORDER, TIMER_ORDER, fifo_scheduling


def run_branches(scheduling=fifo_scheduling) -> list[int]:
    order: list[int] = []

    async def branch(number: int) -> None:
        for _ in range(20):
            order.append(number)
            await trio.lowlevel.checkpoint()

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            for number in range(3):
                nursery.start_soon(branch, number)
        await trio.sleep(1e-6)

    with scheduling():
        trio.run(main)
    return order


def test_ready_tasks_run_first_in_first_out() -> None:
    assert run_branches() == [0, 1, 2] * 20


@pytest.mark.parametrize(("capability", "patch"), [(TASK_ORDER, "_ordered_tasks"), (TIMER_ORDER, "_ordered_timers")])
def test_patch_without_effect_is_reported(monkeypatch, capability, patch) -> None:
    monkeypatch.setattr(trio_order, patch, nullcontext)
    assert_probe_fails(monkeypatch, capability)
    assert sorted(run_branches()) == sorted([0, 1, 2] * 20)


def test_patch_that_breaks_trio_is_not_applied(monkeypatch) -> None:
    original = _run.Deadlines.add
    monkeypatch.setattr(trio_order, "_add_numbered_timer", lambda deadlines, *_: deadlines._renamed)
    assert_probe_fails(monkeypatch, TIMER_ORDER)
    assert _run.Deadlines.add is original
    assert run_branches() == [0, 1, 2] * 20


def test_order_is_fixed_until_the_last_of_two_overlapping_blocks_ends() -> None:
    with ExitStack() as first:
        first.enter_context(fifo_scheduling())
        with fifo_scheduling():
            first.close()
            assert run_branches(nullcontext) == [0, 1, 2] * 20
    assert any(run_branches(nullcontext) != [0, 1, 2] * 20 for _ in range(3))
