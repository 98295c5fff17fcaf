"""An ordinary Celery app, in which only the broker URL refers to tq."""

import os
import time

from celery import Celery
from celery.exceptions import Reject
from celery.schedules import crontab
from celery.signals import before_task_publish

app = Celery("shop", broker=os.environ["BROKER_URL"], backend=os.environ["BROKER_URL"])
app.conf.broker_connection_retry_on_startup = True
app.conf.beat_schedule = {
    "sums": {"task": "tests.integration.cluster.frameworks.celery_shop.add", "schedule": 1.0, "args": (1, 2)},
    "nightly": {
        "task": "tests.integration.cluster.frameworks.celery_shop.add",
        "schedule": crontab("30", "3", "mon-fri"),
        "args": (1, 2),
    },
    "yearly": {
        "task": "tests.integration.cluster.frameworks.celery_shop.add",
        "schedule": crontab(0, 0, "*", 1, 1),
        "args": (1, 2),
    },
}


@app.task
def add(x, y):
    return x + y


@app.task
def fail(word):
    raise ValueError(word)


@app.task(bind=True, max_retries=3)
def third_time(self):
    if self.request.retries < 2:
        raise self.retry(countdown=0.1)
    return self.request.retries


@app.task(bind=True, max_retries=3)
def second_time(self, number, runs):
    if not self.request.retries:
        raise self.retry(countdown=0.1)
    with open(runs, "a") as file:
        file.write(f"{number}\n")
    return number


@app.task
def hang():
    time.sleep(600)  # The test kills this task.


@app.task(acks_late=True, reject_on_worker_lost=True, acks_on_timeout=False)
def hang_once(marker):
    try:
        open(marker, "x").close()
    except FileExistsError:
        return
    time.sleep(600)  # The test kills this task.


@app.task
def reject(marker):
    """Reject the message with requeueing on the first run, and without it on the second."""
    try:
        open(marker, "x").close()
    except FileExistsError:
        raise Reject("twice", requeue=False) from None
    raise Reject("once", requeue=True)


@app.task
def read(path):
    with open(path) as file:
        return int(file.read())


@app.task
def total(numbers):
    return sum(numbers)


@app.task(bind=True)
def doubled(self, number):
    """Add another member to the chord that this task belongs to."""
    self.add_to_chord(add.si(number, 0))
    return number


@before_task_publish.connect
def note(**arguments):
    """Stand in for a receiver that records each published task, as some apps have."""
