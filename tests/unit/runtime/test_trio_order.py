"""Trio's scheduling order is repeatable, and trio still runs if tq cannot arrange that."""

from __future__ import annotations

from contextlib import ExitStack, nullcontext

import pytest
import trio
from trio._core import _run

from tests.unit.runtime.removal import assert_probe_fails
from tq import App
from tq.runtime import trio_order
from tq.runtime.trio_order import (
    TASK_ORDER,
    TIMER_ORDER,
    fifo_scheduling,
    fifo_scheduling_on_demand,
    require_fifo_scheduling,
)
from tq.testing import memory_broker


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


def test_trio_is_patched_only_between_the_demand_and_the_end_of_the_block() -> None:
    original = _run._r
    require_fifo_scheduling()
    with fifo_scheduling_on_demand():
        assert _run._r is original
        require_fifo_scheduling()
        assert run_branches(nullcontext) == [0, 1, 2] * 20
    assert _run._r is original


@pytest.mark.parametrize(
    ("declaration", "is_async", "imports_trio", "is_patched"),
    [
        ("task", False, False, False),
        ("task", False, True, True),  # It may call its first step inside `trio.run`.
        ("task", True, True, False),
        ("durable_task", True, True, False),
        ("durable_task", False, False, True),
    ],
)
def test_only_a_run_that_may_use_trio_demands_the_order(
    declaration: str, is_async: bool, imports_trio: bool, is_patched: bool
) -> None:
    app, original = App(runtime="asyncio"), _run._r

    def blocking() -> bool:
        return _run._r is not original

    async def awaited() -> bool:
        return blocking()

    if not imports_trio:
        blocking.__module__ = "builtins"
    task = getattr(app, declaration)(name="probe")(awaited if is_async else blocking)
    with fifo_scheduling_on_demand(), memory_broker() as broker:
        broker.run(app)
        assert task.submit().result(timeout=10) is is_patched
