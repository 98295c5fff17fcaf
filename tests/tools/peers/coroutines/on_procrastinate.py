import os

import procrastinate
import psycopg

from tests.tools.peers.coroutines.order import Order, run_task

CONNECTIONS = 8

app = procrastinate.App(
    connector=procrastinate.PsycopgConnector(conninfo=os.environ["PEERS_DATABASE"], min_size=CONNECTIONS)
)


@app.task
async def ran(order: object) -> None:
    run_task(Order.model_validate(order))


connected = app.open_async


async def submit(order: Order) -> None:
    await ran.defer_async(order=order.model_dump(mode="json"))


async def submit_in(connection: psycopg.AsyncConnection, order: Order) -> None:
    await ran.configure(connection=connection).defer_async(order=order.model_dump(mode="json"))
