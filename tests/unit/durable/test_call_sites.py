"""A pause reports the line of the held call, but not its arguments."""

import asyncio
import inspect
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import trio

from tests.unit.durable.deployment import Deployment, sell, work
from tq import sleep, step


async def awaits() -> None:
    await work("secret")


async def gathers() -> None:
    await asyncio.gather(work("secret"))


async def starts() -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(work, "secret")


async def sleeps() -> None:
    await sleep(1)


def calls() -> None:
    step(len)("secret")


def maps() -> None:
    with ThreadPoolExecutor(1) as pool:
        list(pool.map(step(len), ["secret"]))


@pytest.mark.parametrize("function", [awaits, gathers, starts, sleeps, calls, maps])
def test_pause_reports_the_line_of_the_held_call(function: Any) -> None:
    task = Deployment("asyncio" if function is gathers else "trio")
    task.completes(sell)
    message = task.pauses(function).describe()
    lines, first_line = inspect.getsourcelines(function)
    assert f" {__name__.replace('.', '/')}.py:{first_line + len(lines) - 1}" in message
    assert "secret" not in message
