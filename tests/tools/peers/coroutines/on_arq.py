import os

import arq

from tests.tools.peers import mark
from tests.tools.peers.coroutines.order import Order, run_task

POLL_SECONDS = 0.01  # The default of half a second would limit both the throughput and the latency.


async def ran(_context: object, order: object) -> None:
    run_task(Order.model_validate(order))


redis = arq.ArqRedis.from_url(os.environ["PEERS_BROKER"])


def connected() -> arq.ArqRedis:
    return redis


async def submit(order: Order) -> None:
    await redis.enqueue_job("ran", order.model_dump(mode="json"))


if __name__ == "__main__":  # arq's own command would log two lines for each task.
    slots = mark.read_worker_size()
    arq.run_worker({"functions": [ran], "redis_pool": redis, "max_jobs": slots, "poll_delay": POLL_SECONDS})
