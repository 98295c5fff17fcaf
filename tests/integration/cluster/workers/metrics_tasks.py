"""A tq app and a Celery app whose tasks record the application's own Prometheus metrics."""

import os
import signal

from prometheus_client import Counter, Gauge, Histogram, Info

from tq import App, current

ORDERS = Counter("orders", "Orders")
SIZES = Histogram("order_size", "Order sizes", buckets=[5])
LAST_SIZE = Gauge("last_order_size", "Size of each process's last order")
Info("shop", "The release").info({"release": "7"})

app = App()


def record_order() -> None:
    ORDERS.inc()
    SIZES.observe(3)
    LAST_SIZE.set(3)


@app.task(name="thread")
def in_thread() -> None:
    record_order()


@app.task(name="process", executor="process")
def in_process() -> None:
    record_order()


@app.task(name="killed", executor="process")
def killed() -> None:
    if not current().crashes:
        record_order()
        os.kill(os.getpid(), signal.SIGKILL)


if "BROKER_URL" in os.environ:
    from celery import Celery

    celery = Celery("shop", broker=os.environ["BROKER_URL"])
    celery.task(name="order")(record_order)
