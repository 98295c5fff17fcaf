"""The page "Canvas: Designing Work-flows"."""

import os

from celery import Celery

app = Celery("canvas", broker=os.environ["GUIDE_URL"], backend=os.environ["GUIDE_URL"])
app.conf.update(broker_connection_retry_on_startup=True, task_default_queue="canvas", result_extended=True)


@app.task
def add(x, y, debug=False):
    return ["debug", x + y] if debug else x + y


@app.task
def mul(x, y):
    return x * y


@app.task
def subtract(x, y):
    return x - y


@app.task
def tsum(numbers):
    return sum(numbers)


@app.task
def fail():
    raise ValueError("something something")


@app.task
def on_error(request, exc, traceback):
    print(f"{request.id} raised {type(exc).__name__}")


@app.task
def on_error_by_id(task_id):
    print(f"{task_id} has failed")


@app.task(bind=True)
def replaced(self, x, y):
    raise self.replace(add.s(x, y) | mul.s(10))


@app.task(bind=True)
def grows(self, n):
    self.add_to_chord(add.s(n, n))
    return n
