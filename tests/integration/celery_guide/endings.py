"""An app whose task can end in every way, and that writes its signals and callbacks to a journal."""

import os
import signal
import time
from pathlib import Path

from celery import Celery, signals

FOLDER = Path(os.environ["GUIDE_FOLDER"])
app = Celery("endings", broker=os.environ["GUIDE_URL"], backend=os.environ["GUIDE_BACKEND_URL"])
app.conf.update(
    task_default_queue=FOLDER.name,
    control_exchange=f"celery-{FOLDER.name}",
    worker_send_task_events=True,
    worker_lost_wait=0.1,
)


def record(case, entry):
    with (FOLDER / f"{case}.journal").open("a") as journal:
        journal.write(f"{entry}\n")


@app.task(bind=True)
def subject(self, case, actions):
    record(case, "started")
    if "wait" in actions:
        while not (FOLDER / f"{case}.continue").exists():
            time.sleep(0.01)
    if "retry" in actions and not self.request.retries:
        raise self.retry(countdown=0)
    if "raise" in actions:
        raise ValueError("no")
    if "kill" in actions:
        os.kill(os.getpid(), signal.SIGKILL)
    record(case, "returned")


@app.task
def note(case, entry):
    record(case, entry)


@app.task
def errback(request, error, traceback, case, entry):
    record(case, f"{entry} {type(error).__name__}")


@signals.task_success.connect(sender=subject)
def on_success(sender, **_):
    record(sender.request.args[0], "final signal task_success")


@signals.task_failure.connect(sender=subject)
def on_failure(args, exception, **_):
    record(args[0], f"final signal task_failure {type(exception).__name__}")


@signals.task_revoked.connect(sender=subject)
def on_revoked(request, terminated, signum, expired, **_):
    record(request.args[0], f"final signal task_revoked {terminated=} {signum=!s} expired={bool(expired)}")


@signals.task_retry.connect(sender=subject)
def on_retry(request, **_):
    record(request.args[0], "signal task_retry")


@signals.task_postrun.connect(sender=subject)
def on_postrun(args, state, **_):
    if state is not None:  # A process that is being killed sends the signal only if it gets enough time.
        record(args[0], f"signal task_postrun {state}")
