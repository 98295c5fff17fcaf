"""The page "Calling Tasks"."""

import os
import time

from celery import Celery

app = Celery("calling", broker=os.environ["GUIDE_URL"], backend=os.environ["GUIDE_URL"])
app.conf.update(
    broker_connection_retry_on_startup=True, task_default_queue="calling", accept_content=["json", "pickle", "yaml"]
)


@app.task
def add(x, y):
    return x + y


@app.task
def kinds(*given):
    return [type(one).__name__ for one in given]


@app.task
def fail(text):
    raise ValueError(text)


@app.task
def on_error(request, exc, traceback):
    """Runs in the worker, which logs what it prints."""
    print(f"{request.id} raised {exc!r}")


@app.task(bind=True)
def hello(self, a, b):
    for progress in (50, 90):
        self.update_state(state="PROGRESS", meta={"progress": progress})
        time.sleep(0.5)  # long enough for the caller to see this state
    return f"hello world: {a + b}"


@app.task(bind=True)
def where(self):
    return self.request.delivery_info["routing_key"]
