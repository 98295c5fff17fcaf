"""Seeded scheduling order in trio."""

from __future__ import annotations

import trio
from trio._core import _run

from tq.testing.trio_order import deterministic_scheduling


def order(seed: int) -> list[int]:
    numbers: list[int] = []

    async def one(number: int) -> None:
        numbers.append(number)

    async def all_of_them() -> None:
        async with trio.open_nursery() as nursery:
            for number in range(20):
                nursery.start_soon(one, number)

    with deterministic_scheduling(seed):
        trio.run(all_of_them)
    return numbers


def test_seed_determines_the_order() -> None:
    assert order(1) == order(1)
    assert order(1) != order(2)


def test_scheduler_is_restored_afterwards() -> None:
    before = _run._r, _run._ALLOW_DETERMINISTIC_SCHEDULING
    order(3)
    assert (_run._r, _run._ALLOW_DETERMINISTIC_SCHEDULING) == before
