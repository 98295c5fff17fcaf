from __future__ import annotations

import psycopg

from tests.tools.peers.coroutines.order import Order, run_task
from tq import App
from tq.contrib.outbox import outbox

app = App()


@app.task
async def ran(order: Order) -> None:
    run_task(order)


def connected() -> App:
    return app


submit = ran.asubmit


async def submit_in(connection: psycopg.AsyncConnection, order: Order) -> None:
    with outbox(connection):
        await ran.asubmit(order)
