"""An app of Celery's with what its user guide shows for workers."""

from __future__ import annotations

import ctypes
import os
import time

from celery import Celery
from kombu import Exchange, Queue
from kombu.common import Broadcast

url = os.environ["BROKER_URL"]
app = Celery("site", broker=url, backend=url)
app.conf.broker_connection_retry_on_startup = True
if key := os.environ.get("BROKER_KEY"):
    app.conf.broker_transport_options = app.conf.result_backend_transport_options = {"api_key": key}
app.conf.task_queues = (
    Queue("celery"),
    Broadcast("broadcast_tasks"),
    Queue("passing", durable=False, auto_delete=True),
    Queue("shared", Exchange("news", type="fanout")),
)
app.conf.task_routes = {"tasks.reload_cache": {"queue": "broadcast_tasks", "exchange": "broadcast_tasks"}}


@app.task
def add(x, y):
    return x + y


@app.task
def hold(seconds, runs):
    """As arithmetic does, or a driver in C: nothing else runs in this thread."""
    with open(runs, "a") as file:
        file.write("begun\n")
    ctypes.CDLL(None).sleep(seconds)


@app.task
def send(begun, word):
    """Another one, when it is told to."""
    open(begun, "x").close()
    while not os.path.exists(word):
        time.sleep(0.02)
    return add.delay(2, 3).id


@app.task(name="tasks.reload_cache")
def reload_cache():
    print("the cache is loaded again")
