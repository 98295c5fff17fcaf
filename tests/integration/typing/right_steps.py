"""Correct uses of steps, for type checkers. This file is never run."""

import asyncio
import uuid
from typing import assert_type

from tq import App, TaskHandle, current, group, sleep, step

app = App()


@step
async def think(messages: list[str]) -> str:
    return messages[-1]


@step(key=lambda order, cents: order)
async def charge(order: str, cents: int) -> str:
    return current().step_id


@step
def count(path: str) -> int:
    return len(path)


async def send(order: str) -> None: ...


@app.task(runtime="asyncio")
async def agent(question: str) -> str:
    assert_type(await charge(question, 500), str)
    assert_type(await asyncio.gather(*map(think, [[question], ["b"]])), list[str])
    assert_type(await asyncio.to_thread(count, question), int)
    assert_type(await asyncio.to_thread(step(uuid.uuid4)), uuid.UUID)
    await step(send)(question)
    return await think([question])


@app.task
async def waits(path: str) -> int:
    await sleep(3 * 86_400)
    assert_type(await plain.task(path), int)
    assert_type(await plain.task(path).aresult(timeout=5), int)
    return sum(await group(plain.task(name) for name in path))


@app.task
def plain(path: str) -> int:
    sleep(5)
    assert_type(waits.task(path).result(timeout=5), int)
    assert_type(step(len)(path), int)
    return count(path)


allowed = app.promise("allowed", bool, queue="support", expires_in=60)
assert_type(allowed.task("May I?").submit().result(), bool)
assert_type(allowed.handle(key="order-17"), TaskHandle[bool])
allowed.complete("order-17", True)
