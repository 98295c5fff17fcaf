"""The page "Workers Guide"."""

import os
import time

from celery import Celery
from celery.worker.control import control_command, inspect_command

app = Celery("workers", broker=os.environ["GUIDE_URL"], backend=os.environ["GUIDE_URL"])
app.conf.update(broker_connection_retry_on_startup=True, task_default_queue="workers", result_extended=True)


@app.task
def add(x, y):
    return x + y


@app.task
def sleep(seconds):
    time.sleep(seconds)  # Tests stop the worker during this sleep.
    return "rested"


@app.task(acks_late=True)
def sleep_late(seconds, marker):
    """Sleep only on the first run."""
    if not os.path.exists(marker):
        open(marker, "x").close()
        time.sleep(seconds)  # The test ends the worker during this sleep.
    return "rested"


@app.task
def pid():
    return os.getpid()


@control_command(args=[("n", int)], signature="[N=1]")
def increase_prefetch_count(state, n=1):
    state.consumer.qos.increment_eventually(n)
    return {"ok": "prefetch count incremented"}


@inspect_command()
def current_prefetch_count(state):
    return {"prefetch_count": state.consumer.qos.value}
