"""A durable order task that charges, awaits approval, books, sleeps, awaits delivery, and fails if planned.

It runs on trio, on asyncio, in threads and in child processes. Its effects are recorded in a ledger outside tq. Most
orders hold a lock, which a step in ``finally`` releases.
"""

import os
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final

import anyio

from tests.tools.torture.ledger import LOST, SOLD_OUT, Ledger
from tests.tools.torture.work import ANSWERS, ORDERS, PARTS
from tq import App, Fatal, Retry, WaitTimeout, current, group, sleep, step
from tq.worker.attempts import side_channel

SLEEP_SECONDS: Final = 0.5
FAILS_OF_10: Final = 1
RETRY: Final = Retry(max_attempts=50, backoff_base=0.1, cap=0.5)

LEDGER = Ledger(Path(os.environ["TQ_TORTURE_HISTORY"]))
RNG = random.Random(f"{os.environ.get('TQ_TORTURE_SEED')}-{os.getpid()}")
# Short delays make most waits suspend the task and finish in a later run.
side_channel.SUSPEND_AFTER_MS = RNG.choice((0, 100, 1_000))

app = App()
allowed = app.promise("allowed", str, queue=ANSWERS)
delivered = app.promise("delivered", str, queue=ANSWERS)


class Busy(Exception):
    """A transient failure of the service that a step calls."""


def ran(name: str, order: str, **more: str) -> str:
    """Record that a step ran, and then fail at random. Returns the step's ID."""
    ctx = current()
    LEDGER.write("ran", step=name, order=order, fence=ctx.fence, key=ctx.step_id, **more)
    if RNG.randrange(10) < FAILS_OF_10:
        raise Busy(name)
    return ctx.step_id


@app.task(queue=PARTS, retry=RETRY)
def refund(order: str) -> None:
    LEDGER.write("undone", step="charge", order=order, key=current().step_id, receipt=charge.result())


@app.task(queue=PARTS, retry=RETRY)
def unbook(order: str, plan: str) -> None:
    LEDGER.write("undone", step="book", order=order, key=current().step_id)


@app.task(queue=PARTS, retry=RETRY)
def book(order: str, plan: str) -> None:
    ran("book", order)
    if plan == SOLD_OUT:
        raise Fatal(plan)


@app.task(queue=PARTS, retry=RETRY)
async def pack(part: int) -> int:
    return part


# ---- on the event loops --------------------------------------------------------------------------------


@step
async def draw(order: str) -> str:
    token = f"{RNG.getrandbits(64):x}"
    ran("draw", order)
    return token


@step(undo=refund)
async def charge(order: str) -> str:
    return f"receipt {ran('charge', order)}"


@step
async def send(order: str, token: str) -> None:
    ran("send", order, token=token)


@step
async def wrap(order: str, part: int) -> int:
    return part


async def sell(order: str, plan: str) -> list[str]:
    token = await draw(order)
    receipt = await charge(order)
    approval: list[str] = []

    async def ask() -> None:
        approval.append(await allowed.task(order))

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(ask)
        tasks.start_soon(book.options(undo=unbook).task(order, plan).aresult)
        for part in range(3):
            tasks.start_soon(wrap, order, part)
    assert await group(pack.task(part) for part in range(3)) == [0, 1, 2]
    await sleep(SLEEP_SECONDS)
    try:
        signature = await delivered.task(key=order).aresult(timeout=SLEEP_SECONDS)
    except WaitTimeout:
        signature = await delivered.task(key=order)
    await send(order, token)
    if plan == LOST:
        raise Fatal("it came back")
    return [token, receipt, *approval, signature]


@step
async def lock(order: str) -> None:
    ran("lock", order)


@step
async def unlock(order: str) -> None:
    LEDGER.write("unlocked", order=order, fence=current().fence, key=ran("unlock", order))


@asynccontextmanager
async def locked(order: str) -> AsyncIterator[None]:
    await lock(order)
    try:
        yield
    finally:
        await unlock(order)


async def sell_locked(order: str, plan: str) -> list[str]:
    async with locked(order):
        return await sell(order, plan)


# ---- in threads and child processes --------------------------------------------------------------------


@step
def draw_here(order: str) -> str:
    token = f"{RNG.getrandbits(64):x}"
    ran("draw", order)
    return token


@step(undo=refund)
def charge_here(order: str) -> str:
    return f"receipt {ran('charge', order)}"


@step
def send_here(order: str, token: str) -> None:
    ran("send", order, token=token)


def sell_here(order: str, plan: str) -> list[str]:
    token = draw_here(order)
    receipt = charge_here(order)
    approval = allowed.task(order).result()
    book.options(undo=unbook).task(order, plan).result()
    assert group(pack.task(part) for part in range(3)).result() == [0, 1, 2]
    sleep(SLEEP_SECONDS)
    try:
        signature = delivered.task(key=order).result(timeout=SLEEP_SECONDS)
    except WaitTimeout:
        signature = delivered.task(key=order).result()
    send_here(order, token)
    if plan == LOST:
        raise Fatal("it came back")
    return [token, receipt, approval, signature]


@step
def lock_here(order: str) -> None:
    ran("lock", order)


@step
def unlock_here(order: str) -> None:
    LEDGER.write("unlocked", order=order, fence=current().fence, key=ran("unlock", order))


def sell_locked_here(order: str, plan: str) -> list[str]:
    lock_here(order)
    try:
        return sell_here(order, plan)
    finally:
        unlock_here(order)


def declare_sellers(prefix: str, sell: Any, sell_here: Any, **options: Any) -> tuple[Any, ...]:
    options |= {"queue": ORDERS, "retry": RETRY}
    return (
        app.durable_task(name=f"{prefix}-trio", runtime="trio", **options)(sell),
        app.durable_task(name=f"{prefix}-asyncio", **options)(sell),
        app.durable_task(name=f"{prefix}-thread", **options)(sell_here),
        app.durable_task(name=f"{prefix}-process", executor="process", **options)(sell_here),
    )


SELLERS: Final = declare_sellers("sell", sell_locked, sell_locked_here)
RETRIABLE_SELLERS: Final = declare_sellers("resell", sell, sell_here, wait_for_cleanup=False)
"""Their orders can be retried after they have failed, because their compensations wait for a day."""
