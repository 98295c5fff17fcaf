"""An app of Celery's in a Django project, which writes down the signals of its worker. It is its settings, too."""

from __future__ import annotations

import os

DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ["DATABASE"]}}
USE_TZ = True
os.environ["DJANGO_SETTINGS_MODULE"] = __name__

from celery import Celery, signals  # noqa: E402
from celery.utils.log import get_task_logger  # noqa: E402

url = os.environ["BROKER_URL"]
app = Celery("life", broker=url, backend=url)
app.conf.broker_connection_retry_on_startup = True
log = get_task_logger(__name__)
made: list[int] = []
"""By worker_init, in the main process: what it makes is there in the others."""


def noted(name):
    def receive(**said):
        if name == "worker_init":
            made.append(os.getpid())
        place = "main" if os.getpid() in made or not made else "child"
        os.write(2, f"signal {name} {place}\n".encode())  # Celery makes log lines of what is printed

    return receive


for name in vars(signals)["__all__"]:
    if name.startswith(("celeryd", "worker", "after_setup")) and name != "worker_before_create_process":
        getattr(signals, name).connect(noted(name), weak=False)


@app.task
def look():
    """Whether the connection to the database is left open by the task before, and whether this is a fork."""
    from django.db import connection

    log.info("looking")
    was_open = connection.connection is not None
    connection.ensure_connection()
    return [was_open, len(made)]
