"""Orders that hold a reservation. A service is down while the working directory has a file of its name."""

import os
from contextlib import asynccontextmanager
from pathlib import Path

from tq import App, Fatal, Retry, current, step

app = App()
approval = app.signal("approval", bool)


@step
async def call(service: str, order: str) -> None:
    is_down = os.path.exists(service)
    with Path("calls.txt").open("a") as calls:
        calls.write(f"{order} {service} {current().step_id} {'failed' if is_down else 'done'}\n")
    if is_down:
        raise ConnectionError(service)


@asynccontextmanager
async def reserved(order):
    await call("reserve", order)
    try:
        yield
    finally:
        await call("release", order)


async def sell(order: str) -> None:
    async with reserved(order):
        await call("charge", order)
        if not await approval.areceive():
            raise Fatal("declined")
        if os.environ.get("SHOP_RELEASE") == "2":
            await call("wrap", order)
        await call("ship", order)


RETRY = Retry(max_attempts=1_000, backoff_base=0.1, cap=0.3)
SELLERS = {name: app.durable_task(name=name, runtime=name, retry=RETRY)(sell) for name in ("asyncio", "trio")}
