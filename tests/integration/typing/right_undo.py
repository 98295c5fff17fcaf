"""Correct uses of steps with compensations, for type checkers. This file is never run."""

from typing import assert_type

from tq import App, Fatal, Retry, WaitTimeout, current, group, sleep, step

app = App()
DAY = 86_400


@app.task(retry=Retry(max_attempts=20))
async def refund(order: str, cents: int) -> None:
    assert_type(charge.result(), str | None)
    print(current().step_id)


@step(undo=refund, key=lambda order, cents: order)
async def charge(order: str, cents: int) -> str:
    return current().step_id


@app.task
async def delivery(order: str) -> str:
    return order


async def ask_for_review(order: str) -> None: ...


@app.task
async def sell(order: str, cents: int) -> str:
    assert_type(await charge(order, cents), str)
    try:
        signature = await delivery.task(order).aresult(timeout=14 * DAY)
    except WaitTimeout:
        raise Fatal("not delivered") from None
    await sleep(3 * DAY)
    await step(ask_for_review)(order)
    return signature


@app.task
def drop(table: str) -> None: ...


async def create_table(table: str) -> None: ...


def files(day: int) -> list[str]:
    return [str(day)]


@app.task
def load(file: str, table: str) -> int:
    return len(file + table)


create = step(undo=drop)(create_table)
here = step(undo=drop, key=lambda table: table)(lambda table: None)


@app.cron("0 3 * * *", tz="Europe/Berlin")
@app.task
async def nightly() -> int:
    await create("sales")
    return sum(await group(load.task(file, "sales") for file in files(1)))
