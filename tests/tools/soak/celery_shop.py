"""The soak test's Celery application, which uses tq as its broker and result backend."""

from celery import Celery

app = Celery("shop", broker="tq://", backend="tq://")  # The addresses come from TQ_BROKERS.
app.conf.result_expires = 120


@app.task
def add(numbers: list[int]) -> int:
    return sum(numbers)
