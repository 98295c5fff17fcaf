"""Pins the private trio state that makes the worker's scheduling order repeatable."""

from __future__ import annotations

import trio

from tq.worker.executors.trio_order import fifo_scheduling


def test_ready_tasks_run_first_in_first_out() -> None:
    order: list[int] = []

    async def branch(number: int) -> None:
        for _ in range(20):
            order.append(number)
            await trio.lowlevel.checkpoint()

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            for number in range(3):
                nursery.start_soon(branch, number)

    with fifo_scheduling():
        trio.run(main)
    assert order == [0, 1, 2] * 20
