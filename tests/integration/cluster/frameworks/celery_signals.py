"""A Celery app that logs its worker's signals. The module is also the settings module of a Django project."""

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
main_pids: list[int] = []
"""The PID that ``worker_init`` records in the main process. Forked pool processes inherit it."""


def make_receiver(name):
    def receive(**arguments):
        if name == "worker_init":
            main_pids.append(os.getpid())
        process_role = "main" if os.getpid() in main_pids or not main_pids else "child"
        os.write(2, f"signal {name} {process_role}\n".encode())  # Celery would turn printed text into log records.

    return receive


for name in vars(signals)["__all__"]:
    if name.startswith(("celeryd", "worker", "after_setup")) and name != "worker_before_create_process":
        getattr(signals, name).connect(make_receiver(name), weak=False)


@app.task
def inspect_process():
    """Return whether the previous task left the database connection open, and the number of inherited PIDs."""
    from django.db import connection

    log.info("inspecting")
    was_open = connection.connection is not None
    connection.ensure_connection()
    return [was_open, len(main_pids)]
