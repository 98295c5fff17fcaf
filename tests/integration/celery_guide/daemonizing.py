"""The page "Daemonization"."""

import os

from celery import Celery

app = Celery("daemonizing", broker=os.environ["GUIDE_URL"], backend=os.environ["GUIDE_URL"])
app.conf.update(broker_connection_retry_on_startup=True, task_default_queue="daemonizing")


@app.task
def pid():
    return os.getppid()
