import psycopg

from tests.support.outbox import begin_outbox
from tests.tools.peers.coroutines.order import Order, run_task
from tq import App

app = App()


@app.task
async def ran(order: Order) -> None:
    run_task(order)


def connected() -> App:
    return app


submit = ran.asubmit


async def submit_in(connection: psycopg.AsyncConnection, order: Order) -> None:
    with begin_outbox(connection):
        await ran.asubmit(order)
