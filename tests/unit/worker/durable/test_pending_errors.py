"""A step call examines only the unhandled errors that its branch may have seen."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any

import anyio
import pytest

from tests.unit.app.durable.test_replay import Deployment, concurrently
from tq import step
from tq.worker.durable import branches

BRANCHES = 100


def decline(number: int) -> None:
    raise ValueError(number)


@step
async def adecline(number: int) -> None:
    raise ValueError(number)


async def fail_in_tasks() -> None:
    semaphore = anyio.Semaphore(2)

    async def fail(number: int) -> None:
        async with semaphore:
            with suppress(ValueError):
                await adecline(number)

    await concurrently(*[partial(fail, number) for number in range(BRANCHES)])


def fail_in_threads() -> None:
    with ThreadPoolExecutor(2) as pool:
        for number in range(BRANCHES):
            pool.submit(step(decline), number)


@pytest.mark.parametrize(
    ("loop", "function"), [("trio", fail_in_tasks), ("asyncio", fail_in_tasks), ("trio", fail_in_threads)]
)
def test_errors_of_sibling_branches_are_not_examined(monkeypatch: pytest.MonkeyPatch, loop: Any, function: Any) -> None:
    examined: list[branches.PendingError] = []
    has_seen = branches._has_seen

    def count_and_check(branch: branches.Branch, pending: branches.PendingError) -> bool:
        examined.append(pending)
        return has_seen(branch, pending)

    monkeypatch.setattr(branches, "_has_seen", count_and_check)
    Deployment(loop).completes(function)
    assert len(examined) <= 2 * BRANCHES
