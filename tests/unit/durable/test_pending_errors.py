"""A step call makes the errors that its branch has seen final, and does not examine the errors of other branches."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any

import anyio
import pytest

from tests.unit.durable.deployment import Deployment, both_decorators, concurrently, effects, flaky, slow_at_first, work
from tq import step
from tq.durable.replay import branches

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


async def fail_in_nested_tasks() -> None:
    semaphore = asyncio.Semaphore(2)

    async def fail(number: int) -> None:
        async with semaphore:
            await asyncio.create_task(work(str(number)))
            with suppress(ValueError):
                await adecline(number)

    await asyncio.gather(*map(fail, range(BRANCHES)))


def fail_in_threads() -> None:
    with ThreadPoolExecutor(2) as pool:
        for number in range(BRANCHES):
            pool.submit(step(decline), number)


@pytest.mark.parametrize(
    ("loop", "function"),
    [("trio", fail_in_tasks), ("asyncio", fail_in_tasks), ("asyncio", fail_in_nested_tasks), ("trio", fail_in_threads)],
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


async def catch_in_branch() -> None:
    async def reserve() -> None:
        with suppress(ConnectionError):
            await flaky("reserve")

    await asyncio.gather(reserve())


async def catch_from_task_group() -> None:
    with suppress(ExceptionGroup):
        await concurrently(partial(flaky, "reserve"))


async def collect_with_gather() -> None:
    await asyncio.gather(flaky("reserve"), return_exceptions=True)


@both_decorators
@pytest.mark.parametrize("handle_error", [catch_in_branch, catch_from_task_group, collect_with_gather])
def test_handled_error_is_final_if_only_new_asyncio_tasks_continue(handle_error: Any, is_durable: bool) -> None:
    async def order() -> None:
        await handle_error()
        await asyncio.gather(work("release"))
        await asyncio.gather(flaky("notify"))

    effects.clear()
    task = Deployment("asyncio", is_durable=is_durable)
    task.fails(order)
    task.completes(order)
    assert effects == ["reserve", "release", "notify", "notify"]


def test_nested_timeout_is_replayed_if_only_new_asyncio_tasks_continue() -> None:
    async def order() -> list[str]:
        try:
            price = await asyncio.wait_for(asyncio.wait_for(slow_at_first(), 5), 1)
        except TimeoutError:
            price = "list price"
        return list(await asyncio.gather(work(price)))

    effects.clear()
    task = Deployment("asyncio", is_durable=False)
    assert task.completes(order) == task.completes(order) == effects == ["list price"]


@both_decorators
def test_error_is_retried_if_only_a_sibling_starts_a_new_asyncio_task(is_durable: bool) -> None:
    async def sibling() -> None:
        await asyncio.sleep(1)
        await asyncio.create_task(work("notify"))

    async def order() -> None:
        reservation, _ = await asyncio.gather(flaky("reserve"), sibling(), return_exceptions=True)
        if isinstance(reservation, Exception):
            raise reservation

    effects.clear()
    task = Deployment("asyncio", is_durable=is_durable)
    task.fails(order)
    task.completes(order)
    assert effects == ["reserve", "notify", "reserve"]


@both_decorators
def test_error_is_retried_if_the_parent_continues_before_it_awaits_the_branch(is_durable: bool) -> None:
    async def order() -> None:
        await work("check")
        reservation = asyncio.create_task(flaky("reserve"))
        await asyncio.sleep(1)
        await work("notify")
        await reservation

    effects.clear()
    task = Deployment("asyncio", is_durable=is_durable)
    task.fails(order)
    task.completes(order)
    assert effects == ["check", "reserve", "notify", "reserve"]
