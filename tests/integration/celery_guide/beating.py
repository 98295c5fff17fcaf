"""A beat schedule with invalid and unusual entries among valid ones."""

import os
import sys
from types import ModuleType

from celery import Celery
from kombu.common import Broadcast

sys.modules["django_celery_beat"] = ModuleType("django_celery_beat")  # Pretend that it is installed.

app = Celery("beating", broker=os.environ["GUIDE_URL"], backend=os.environ["GUIDE_URL"])
app.conf.update(broker_connection_retry_on_startup=True, task_default_queue="beating")
app.conf.task_queues = (Broadcast("all-of-beating"),)
app.conf.task_create_missing_queues = True


@app.task(bind=True)
def note(self, file, more=None):
    request = self.request
    with open(file, "a") as notes:
        print(request.expires, request.origin, file=notes, flush=True)


@app.task(expires=30)
def brief(file):
    with open(file, "a") as notes:
        print("brief", file=notes, flush=True)


FOLDER = os.environ.get("GUIDE_FOLDER", "")
app.conf.beat_schedule = {
    "a-no-json": {"task": note.name, "schedule": 1.0, "args": (f"{FOLDER}/never", object())},
    "b-no-such-argument": {"task": note.name, "schedule": 1.0, "kwargs": {"colour": "red"}},
    "c-to-all": {
        "task": note.name,
        "schedule": 3600.0,
        "args": (f"{FOLDER}/all",),
        "options": {"queue": "all-of-beating"},
    },
    "y-brief": {"task": brief.name, "schedule": 1.0, "args": (f"{FOLDER}/brief",)},
    "z-good": {"task": note.name, "schedule": 1.0, "args": (f"{FOLDER}/good",), "options": {"expires": 60}},
}
if app.conf.broker_url.startswith("tq"):  # This entry would crash Celery's own scheduler.
    app.conf.beat_schedule["e-no-time"] = {"task": note.name, "schedule": "tomorrow", "args": (f"{FOLDER}/never",)}
