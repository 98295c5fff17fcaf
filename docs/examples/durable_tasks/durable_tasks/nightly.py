"""A nightly import that loads files on many workers and publishes the table when it is complete."""

from __future__ import annotations

from datetime import UTC, datetime

from durable_tasks.fakes import WAREHOUSE
from tq import App, current, group, step

app = App()


@app.task
async def drop(table: str) -> None:
    await WAREHOUSE.drop(table)


@app.task
async def load(file: str, table: str) -> int:
    return await WAREHOUSE.load(file, table)


create = step(undo=drop)(WAREHOUSE.create)


@app.cron("0 3 * * *", tz="Europe/Berlin")
@app.durable_task
async def nightly() -> int:
    day = datetime.fromtimestamp(current().scheduled_at or 0, UTC).date()
    table = f"sales_{day:%Y%m%d}"
    await create(table)
    files = await step(WAREHOUSE.files)(day)
    rows = await group(load.task(file, table) for file in files)
    await step(WAREHOUSE.publish)(table)
    return sum(rows)
