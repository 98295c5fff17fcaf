"""The app that the sweep's client and worker share. It must also run on the previous release."""

import asyncio
import datetime
import logging
import uuid
from decimal import Decimal
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from tq import App, as_completed, group, step

app = App()
log = logging.getLogger("sweep")


class Reading(BaseModel):
    sensor: uuid.UUID
    taken: datetime.datetime
    value: Decimal
    unit: str = "kWh"
    labels: list[str] = []


class Report(BaseModel):
    site: str
    readings: list[Reading]


def make_report(count: int) -> Report:
    start = datetime.datetime(2026, 5, 1, tzinfo=datetime.UTC)
    readings = [
        Reading(sensor=uuid.UUID(int=n**5), taken=start + datetime.timedelta(minutes=n), value=Decimal(n) / 8)
        for n in range(count)
    ]
    return Report(site="north", readings=readings)


def make_rows(count: int) -> list[dict[str, Any]]:
    return [{"line": n, "city": f"city {n % 37}", "total": n / 3, "is_paid": n % 5 == 0} for n in range(count)]


def declare(name: str, **options: Any) -> Any:
    def function(n: int, note: str = "") -> int:
        if options.get("store_log"):
            log.info("received %d", n)
        return n

    return app.task(name=name, **options)(function)


plain = declare("plain")
unserved = declare("unserved", queue="unserved")
ordered = declare("ordered", order_key=lambda n: "all")
BACKLOGS = {
    "unique": declare("unique", unique=lambda n: f"key-{n}"),
    "deadline": declare("deadline", deadline=900),
    "expires_in": declare("expiring", expires_in=600),
    "timeout=3": declare("hasty", timeout=3),
    "fair_key": declare("fair", fair_key=lambda n: n % 20),
    "a named limit": declare("limited", limits=[app.limit("provider", concurrency=5_000)]),
    "store_log": declare("logged", store_log=True),
}


@app.task(name="forked", executor="process")
def forked(n: int, note: str = "") -> int:
    return n


@app.task(name="announce")
def announce(pipe: str) -> None:
    Path(pipe).write_bytes(b".")


@step
def count(rows: list[dict[str, Any]], n: int) -> int:
    return len(rows) + n


@app.durable_task(name="steps")
def steps(step_count: int, row_count: int) -> int:
    rows = make_rows(row_count)
    return sum(count(rows, n) for n in range(step_count))


@app.durable_task(name="parent")
async def parent(way: str, child_count: int) -> int:
    children = (plain.task(n) for n in range(child_count))
    if way == "gather":
        return sum(await asyncio.gather(*(child.aresult() for child in children)))
    if way == "group":
        return sum(await group(children).aresult())
    handles = await plain.asubmit_many([(n,) for n in range(child_count)])
    return sum([await handle.aresult() async for handle in as_completed(handles)])
