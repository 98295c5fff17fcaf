"""An app whose task writes its whole request to a file."""

import os
import pickle
from pathlib import Path

from celery import Celery
from kombu import Exchange, Queue

FOLDER = Path(os.environ["GUIDE_FOLDER"])
app = Celery("delivering", broker=os.environ["GUIDE_URL"], backend=os.environ["GUIDE_URL"])
app.conf.update(
    task_default_queue="delivering",
    task_queues=[Queue("delivering"), Queue("delivering-topic", Exchange("delivering-topic", "topic"), "shop.#")],
    accept_content=["json", "pickle"],
)


@app.task(bind=True)
def record(self, case, *args, **kwargs):
    if case == "retried" and not self.request.retries:
        raise self.retry(countdown=0)
    if case == "forwarded" and not args:
        self.apply_async((case, 1), task_id=self.request.id, **self.request.properties)
        return
    request = {name: value for name, value in vars(self.request).items() if not name.startswith("_")}
    (FOLDER / f"{case}.partial").write_bytes(pickle.dumps(request))
    (FOLDER / f"{case}.partial").rename(FOLDER / case)


@app.task
def ignore(*args):
    pass
