"""The pages "Optimizing" and "Debugging"."""

import os
import time

from celery import Celery
from celery.contrib import rdb
from kombu import Exchange, Queue

app = Celery("optimizing", broker=os.environ["GUIDE_URL"], backend=os.environ["GUIDE_URL"])
app.conf.update(
    broker_connection_retry_on_startup=True,
    task_default_queue="optimizing",
    task_queues=(
        Queue("optimizing", routing_key="optimizing"),
        Queue("passing", Exchange("passing", delivery_mode=1), routing_key="passing", durable=False),
    ),
    task_acks_late=True,
    worker_prefetch_multiplier=1,
)


@app.task
def add(x, y):
    return x + y


@app.task
def hold(marker):
    while not os.path.exists(marker):
        time.sleep(0.05)  # until the test lets it end


@app.task
def debugged(x):
    result = x * 2
    rdb.set_trace()
    return result
