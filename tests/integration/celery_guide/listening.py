"""The page "Signals"."""

import os

from celery import Celery, signals

app = Celery("listening", broker=os.environ["GUIDE_URL"], backend=os.environ["GUIDE_URL"])
app.conf.update(broker_connection_retry_on_startup=True, task_default_queue="listening")

TASK_SIGNALS = [
    "task_prerun",
    "task_postrun",
    "task_retry",
    "task_success",
    "task_failure",
    "task_received",
    "task_revoked",
]
WORKER_SIGNALS = [
    "celeryd_init",
    "celeryd_after_setup",
    "import_modules",
    "worker_init",
    "worker_before_create_process",
    "worker_process_init",
    "worker_ready",
    "worker_shutting_down",
    "worker_process_shutdown",
    "worker_shutdown",
    "after_setup_logger",
    "after_setup_task_logger",
]


def note(signal=None, **kwargs):
    os.write(1, f"signal {signal.name}\n".encode())  # works even after logging has shut down


for name in TASK_SIGNALS + WORKER_SIGNALS:
    getattr(signals, name).connect(note, weak=False)


@signals.celeryd_after_setup.connect
def setup_direct_queue(sender, instance, **kwargs):
    instance.app.amqp.queues.select_add(f"{sender}.dq")


@app.task(bind=True, max_retries=1)
def add(self, x, y, again=False):
    if again and not self.request.retries:
        raise self.retry(countdown=0)
    return x + y


@app.task
def fail():
    raise ValueError("no")
