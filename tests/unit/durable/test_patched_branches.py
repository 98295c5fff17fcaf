"""``patched`` in concurrent branches is true for a new task, and false for one that had passed the call."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context

import pytest

from tests.unit.durable.deployment import Deployment, effects, flaky, work
from tq import patched, sleep
from tq.model.enums import COMPLETE, FAIL, WAIT


@pytest.fixture(autouse=True)
def _no_effects():
    effects.clear()


def sleep_beside(choose, *, is_sleep_first):
    """Return a task function in which a thread calls ``choose`` either after or before the main thread sleeps."""

    def job() -> bool:
        has_slept = threading.Event()

        def branch():
            assert not is_sleep_first or has_slept.wait(60)
            return choose()

        with ThreadPoolExecutor(1) as pool:
            choice = pool.submit(copy_context().run, branch)
            if not is_sleep_first:
                choice.result()
            try:
                sleep(10)
            finally:
                has_slept.set()
            return choice.result()

    return job


def new_code():
    return patched("p")


@pytest.mark.parametrize(
    ("first_code", "is_overtaken", "expected"), [(new_code, True, True), (new_code, False, True), (bool, False, False)]
)
@pytest.mark.usefixtures("histories_of_0_15")
def test_thread_that_replays_before_a_sleep(first_code, is_overtaken, expected):
    task = Deployment()
    assert task.deploy(sleep_beside(first_code, is_sleep_first=is_overtaken))[0] == WAIT
    task.now += 10_000
    assert task.completes(sleep_beside(new_code, is_sleep_first=False)) is expected


def pay_one_at_a_time(choose, branches_with_patch):
    """Return a task function whose branch "a" fails once, after which its branch "b" completes."""

    async def job() -> None:
        lock = asyncio.Semaphore(1)

        async def branch(name, reserve):
            async with lock:
                await reserve(name)
                if name in branches_with_patch:
                    await work(f"{'new' if choose() else 'old'} {name}")

        for error in await asyncio.gather(branch("a", flaky), branch("b", work), return_exceptions=True):
            if error:
                raise error

    return job


@pytest.mark.parametrize(
    ("first_code", "branches_with_patch", "expected"),
    [
        (new_code, "a", ["new a"]),
        (new_code, "ab", ["new b", "new a"]),
        (bool, "a", ["new a"]),
        (bool, "ab", ["old b", "old a"]),
    ],
)
def test_retry_while_another_branch_has_unused_results(first_code, branches_with_patch, expected):
    task = Deployment("asyncio")
    assert task.deploy(pay_one_at_a_time(first_code, branches_with_patch))[0] == FAIL
    assert task.deploy(pay_one_at_a_time(new_code, branches_with_patch))[0] == COMPLETE
    assert [effect for effect in effects if " " in effect] == expected
