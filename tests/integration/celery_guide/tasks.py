"""The page "Tasks"."""

import os
import signal
import time

from celery import Celery, Task, shared_task, signals, states
from celery.exceptions import Ignore, Reject, SoftTimeLimitExceeded
from celery.utils.log import get_task_logger
from celery.worker.request import Request
from pydantic import BaseModel

app = Celery("tasks", broker=os.environ["GUIDE_URL"], backend=os.environ["GUIDE_URL"])
app.conf.update(broker_connection_retry_on_startup=True, task_default_queue="tasks")


@app.task
def add(x, y):
    return x + y


@app.task(bind=True, acks_late=True, retry_on_worker_lost=True, default_retry_delay=1)
def killed_once(self):
    if not self.request.retries:
        os.kill(os.getpid(), signal.SIGKILL)
    return self.request.retries


@app.task(acks_late=True)
def done_and_killed():
    return "done"


@signals.task_postrun.connect(sender=done_and_killed)
def kill(**kwargs):
    os.kill(os.getpid(), signal.SIGKILL)


@app.task(ignore_result=True)
def resize(picture):
    if picture == "none":
        raise ValueError("no picture")
    return f"small {picture}"


@app.task(ignore_result=True, bind=True)
def note(self, text):
    return text


@app.task
def publish(pictures):
    return pictures


@app.task(bind=True)
def progress(self):
    self.update_state(state="PROGRESS", meta={"done": 50})
    time.sleep(1)  # long enough for the caller to see this state
    return "done"


@app.task
def large(megabytes):
    return "x" * megabytes * 1_000_000


@app.task
def fail(text, times=1):
    raise ValueError(text * times)


@app.task(bind=True, max_retries=3)
def again(self, number):
    if not self.request.retries:
        raise self.retry(countdown=0)
    return number


# ---- examples from the guide ----

logger = get_task_logger(__name__)


class Logs(Task):
    def before_start(self, task_id, args, kwargs):
        print(f"{task_id} begins")

    def on_success(self, retval, task_id, args, kwargs):
        print(f"{task_id} succeeded, known as {self.AsyncResult(task_id).state}")

    def on_failure(self, exc, task_id, args, kwargs, einfo):
        print(f"{task_id} failed, known as {self.AsyncResult(task_id).state}")

    def after_return(self, status, retval, task_id, args, kwargs, einfo):
        print(f"{task_id} returned {status}")


@app.task(base=Logs)
def divide(x, y):
    logger.info("dividing %s", x)
    return x / y


class MyRequest(Request):
    def on_failure(self, exc_info, send_failed_event=True, return_ok=False):
        super().on_failure(exc_info, send_failed_event=send_failed_event, return_ok=return_ok)
        logger.warning("Failure detected for task %s", self.task.name)


class OwnRequest(Task):
    Request = MyRequest


@app.task(base=OwnRequest)
def with_own_request():
    raise ValueError("no")


@app.task(bind=True)
def dump(self, x, y=0):
    request = self.request
    names = [
        "id",
        "args",
        "kwargs",
        "retries",
        "is_eager",
        "called_directly",
        "correlation_id",
        "root_id",
        "parent_id",
        "hostname",
    ]
    return {name: getattr(request, name) for name in names} | {
        "headers": request.headers and request.headers.get("tenant")
    }


@app.task(typing=False)
def unchecked(x, y):
    return x + y


@app.task(bind=True, default_retry_delay=60)
def retried(self, times):
    try:
        if self.request.retries < times:
            raise KeyError("later")
    except KeyError as error:
        raise self.retry(exc=error, countdown=0.1, max_retries=2) from error
    return self.request.retries


@app.task(bind=True, max_retries=0)
def hopeless(self):
    raise self.retry()


@app.task(
    bind=True, autoretry_for=(LookupError,), dont_autoretry_for=(IndexError,), retry_backoff=0.1, retry_jitter=False
)
def automatic(self, kind):
    if self.request.retries < 2:
        raise {"key": KeyError, "index": IndexError}[kind]("no")
    return self.request.retries


@app.task(throws=(KeyError,))
def expected():
    raise KeyError("expected")


class HttpError(Exception):
    def __init__(self, status, body=None):
        self.status = status
        self.body = body
        super().__init__(status, body)


@app.task
def http():
    raise HttpError(404, "not here")


@app.task(bind=True)
def ignores(self, result):
    self.update_state(state=states.SUCCESS, meta=result)
    raise Ignore


@app.task(bind=True, acks_late=True)
def requeues(self):
    if not self.request.delivery_info["redelivered"]:
        raise Reject("no reason", requeue=True)
    return "received two times"


@app.task(acks_late=True)
def rejects():
    raise Reject("for good", requeue=False)


@app.task(track_started=True)
def tracked():
    time.sleep(1)  # long enough for the caller to see STARTED
    return "done"


@app.task(soft_time_limit=0.5)
def soft():
    try:
        time.sleep(60)  # The time limit must interrupt this sleep.
    except SoftTimeLimitExceeded:
        return "cleaned up"


@app.task(time_limit=1)
def hard():
    time.sleep(60)  # The time limit must interrupt this sleep.


@app.task
def synchronous(x):
    return add.delay(x, x).get(disable_sync_subtasks=False, timeout=30)


@app.task
def deadlocks(x):
    return add.delay(x, x).get(timeout=30)


@shared_task(name="shared")
def shared(x):
    return x


class Order(BaseModel):
    amount: int


@app.task(pydantic=True)
def typed(order: Order) -> Order:
    return Order(amount=order.amount * 2)
