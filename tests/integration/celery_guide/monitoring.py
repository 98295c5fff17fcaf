"""The page "Monitoring and Management Guide"."""

import os

from celery import Celery
from celery.events.snapshot import Polaroid

app = Celery("monitoring", broker=os.environ["GUIDE_URL"], backend=os.environ["GUIDE_URL"])
app.conf.update(broker_connection_retry_on_startup=True, task_default_queue="monitoring", task_send_sent_event=True)


@app.task
def add(x, y):
    return x + y


@app.task
def fail():
    raise ValueError("no")


class Camera(Polaroid):
    clear_after = True

    def on_shutter(self, state):
        if state.event_count:
            print(f"{len(state.tasks)} tasks, {len(state.workers)} workers", flush=True)
