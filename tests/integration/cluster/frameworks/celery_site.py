"""A Celery app with the queue and worker settings from Celery's user guide."""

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
    """Block the thread without yielding to other greenlets, as a computation or a C driver does."""
    with open(runs, "a") as file:
        file.write("begun\n")
    ctypes.CDLL(None).sleep(seconds)


@app.task
def send(started, trigger):
    """Create the file ``started``, wait for the file ``trigger``, and then send another task."""
    open(started, "x").close()
    while not os.path.exists(trigger):
        time.sleep(0.02)
    return add.delay(2, 3).id


@app.task(name="tasks.reload_cache")
def reload_cache():
    print("cache reloaded")
