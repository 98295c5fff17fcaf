import os
from contextlib import nullcontext

import saq

from tests.tools.peers import mark
from tests.tools.peers.coroutines.order import Order, run_task


async def ran(_context: object, *, order: object) -> None:
    run_task(Order.model_validate(order))


queue = saq.Queue.from_url(os.environ["PEERS_BROKER"])
settings = {"queue": queue, "functions": [ran], "concurrency": mark.read_worker_size()}
connected = nullcontext


async def submit(order: Order) -> None:
    await queue.enqueue("ran", order=order.model_dump(mode="json"))
