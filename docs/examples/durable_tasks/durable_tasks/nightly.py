"""A nightly import that loads files on many workers and publishes the table when it is complete."""

from datetime import UTC, date, datetime

from durable_tasks.fakes import WAREHOUSE
from tq import App, current, group, step

app = App()


@app.task(name="durable_tasks.nightly.drop")
async def drop(table: str) -> None:
    # The table's name is the idempotency key. It cannot be used again, so a late request creates nothing.
    await WAREHOUSE.drop(table)


@app.task
async def load(file: str, table: str) -> int:
    return await WAREHOUSE.load(file, table)


@step
async def choose_table(day: date) -> str:
    # Each import has its own table, so that its compensation cannot drop the table of another import of that day.
    return f"sales_{day:%Y%m%d}_{current().step_id.replace('-', '')}"


create = step(undo=drop)(WAREHOUSE.create)


@app.cron("0 3 * * *", tz="Europe/Berlin")
@app.durable_task
async def nightly() -> int:
    day = datetime.fromtimestamp(current().scheduled_at or 0, UTC).date()
    table = await choose_table(day)
    await create(table)
    files = await step(WAREHOUSE.files)(day)
    rows = await group(load.task(file, table) for file in files)
    await step(WAREHOUSE.publish)(table)
    return sum(rows)
