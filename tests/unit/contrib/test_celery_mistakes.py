"""The Celery-compatible API treats a caught retry and a misplaced ``args`` as Celery does."""

import pytest

from tq.contrib.celery import Celery
from tq.testing import memory_broker

app = Celery("mistakes")


@app.task(bind=True)
def record(self, ending: str = "") -> int:
    try:
        if not self.request.retries:
            self.retry(countdown=1)
    except Exception as error:
        if ending == "raise":
            raise KeyError from error
    return self.request.retries


@pytest.mark.parametrize("ending", ["return", "raise"])
def test_caught_retry_still_happens(ending):
    with memory_broker() as broker:
        broker.run(app.tq)
        assert record.delay(ending).get() == 1


@pytest.mark.parametrize("args", ["d", b"d", {"ending": "de"}])
@pytest.mark.parametrize(
    "call",
    [
        record.apply_async,
        record.signature,
        record.s().clone,
        record.s().apply_async,
        lambda args: app.send_task(record.name, args),
        lambda args: app.tq.cron("@hourly", args=args)(record.tq),
    ],
)
def test_single_value_is_not_split_into_arguments(call, args):
    with memory_broker() as broker, pytest.raises(TypeError):
        broker.use(app.tq), call(args)
