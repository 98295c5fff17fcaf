"""The Celery app that the sweep's client and Celery worker share. It uses tq as its broker and its result backend."""

import os

from celery import Celery

URL = f"tq://{os.environ['TQ_BROKERS']}"

app = Celery("sweep", broker=URL, backend=URL)


@app.task(name="echo")
def echo(n: int) -> int:
    return n
