"""The Celery-compatible API, used as Celery programs use it, on an in-memory broker."""

import copy
import datetime
import pickle
from collections.abc import Iterator
from typing import Any

import pytest

from tq.contrib.celery import AsyncResult, Celery, MaxRetriesExceededError
from tq.errors import (
    ConfigError,
    InvalidRequest,
    InvalidState,
    NotFound,
    TaskCancelled,
    TaskFailed,
    Unsupported,
    WaitTimeout,
)
from tq.testing import MemoryBroker, memory_broker
from tq.verdicts import RetryAfter
from tq.worker.context import current

app = Celery("shop")
seen: list[Any] = []


class Busy(Exception): ...


@app.task
def add(x, y=1):
    return x + y


@app.task(bind=True, max_retries=2, default_retry_delay=60)
def flaky(self, succeeds_at):
    seen.append((self.request.retries, self.request.id, self.request.delivery_info["redelivered"]))
    if self.request.retries < succeeds_at:
        self.retry(exc=Busy("later"), countdown=10)
    return self.request.retries


@app.task(bind=True, max_retries=1, name="shop.hopeless", queue="slow")
def hopeless(self):
    self.retry()


@app.task(autoretry_for=(Busy,), dont_autoretry_for=(TimeoutError,), max_retries=3, retry_backoff=2, retry_jitter=False)
def automatic(kind):
    seen.append(kind)
    if kind == "busy" and seen.count("busy") < 3:
        raise Busy
    if kind == "broken":
        raise ValueError("broken")
    return kind


@app.task(ignore_result=True, time_limit=5, soft_time_limit=3, acks_late=True)
def quiet():
    return 1


@app.task(bind=True)
def inner(self):
    return self.request.called_directly


@app.task(bind=True)
def outer(self):
    return [self.request.called_directly, inner(), self.request.called_directly]


@app.task(bind=True, max_retries=1)
def again(self, way):
    if self.request.retries:
        return way
    match way:
        case "eta":
            self.retry(eta=datetime.datetime.now(datetime.UTC) + datetime.timedelta(hours=1))
        case "by place":
            self.retry(Busy("x"), 3600)
        case "caught":
            try:
                self.retry(countdown=3600, max_retries=0)
            except self.MaxRetriesExceededError:
                return way
        case "other arguments":
            self.retry(("x",))
    raise AssertionError("retry() returned")


@app.task(name="long", bind=True)
def long(self, terminate):
    app.AsyncResult(self.request.id).revoke(terminate=terminate)
    return current().wait_cancelled(1)


class Refused(OSError):
    """An exception that cannot be constructed from its message alone."""

    def __init__(self, status: int, body: str) -> None:
        super().__init__(status, body)
        self.status = status

    def __str__(self) -> str:
        return f"{self.args[0]} {self.args[1]}"


@app.task
def refuse():
    raise Refused(404, "not here")


@pytest.fixture
def broker() -> Iterator[MemoryBroker]:
    seen.clear()
    with memory_broker() as broker:
        broker.run(app)
        yield broker


def test_delay_and_get(broker: MemoryBroker) -> None:
    result = add.delay(2, y=3)
    assert (result.get(timeout=10), result.state, result.ready(), result.successful(), result.failed()) == (
        5,
        "SUCCESS",
        True,
        True,
        False,
    )
    assert result.result == 5
    assert app.AsyncResult(result.id) == result
    assert app.AsyncResult(result.id).get(timeout=10) == 5
    assert app.send_task(add.name, (1,), {"y": 1}).get(timeout=10) == 2


def test_direct_call_runs_locally() -> None:
    assert add(1, 2) == add.run(1, 2) == 3
    assert flaky(0) == 0
    assert seen == [(0, None, False)]
    with pytest.raises(Busy, match="later"):
        flaky(1)
    with pytest.raises(RetryAfter, match="called directly"):
        hopeless()


def test_nested_direct_call_has_its_own_request(broker: MemoryBroker) -> None:
    assert outer.delay().get(timeout=10) == [False, True, False]


def test_arguments_are_validated_against_the_signature(broker: MemoryBroker) -> None:
    with pytest.raises(InvalidRequest, match="argument"):
        flaky.delay()
    with pytest.raises(InvalidRequest, match="self"):
        flaky.delay(0, self=1)
    assert flaky.delay(succeeds_at=0).get(timeout=10) == 0


def test_apply_async_options_are_translated(broker: MemoryBroker) -> None:
    broker.client.pause("default")
    at = broker.now + datetime.timedelta(hours=1)
    later = add.apply_async((1,), countdown=30, queue="other", priority=200, headers={"a": "b"}, expires=60)
    info = later.tq.status()
    assert (info.state, info.queue, info.priority, info.headers) == ("scheduled", "other", 200, {"a": "b"})
    assert later.state == "PENDING"
    assert add.apply_async((1,), eta=at).tq.status().due_at == at.timestamp()
    with_id = add.apply_async(kwargs={"x": 1}, task_id="0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90")
    assert with_id.id == "0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90"
    assert app.AsyncResult("0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c91").state == "PENDING"


def test_priorities_follow_the_chosen_broker(broker: MemoryBroker) -> None:
    """The default is 0 with both brokers, which is the highest priority with Redis."""
    for other, priorities in ((app, [150, 160, 240]), (Celery("x", priorities="redis"), [150, 140, 60])):
        broker.use(other)
        task = other.task(name="t")(len)
        sent = [task.apply_async(("",), priority=priority, queue="q") for priority in (0, 1, 9)]
        assert [result.tq.status().priority for result in sent] == priorities
        assert task.apply_async(("",), queue="q").tq.status().priority in (None, 150)
    with pytest.raises(ConfigError, match=r'priorities=.*"rabbitmq".*"redis"'):
        Celery("x", priorities="sqs")  # type: ignore[arg-type]


@pytest.mark.parametrize("way", ["eta", "by place", "caught"])
def test_retry_accepts_celery_call_forms(broker: MemoryBroker, way: str) -> None:
    with memory_broker(start=datetime.datetime.now(datetime.UTC)) as now:
        now.run(app)
        started = now.now
        assert again.delay(way).get(timeout=10_000) == way
        assert round((now.now - started).total_seconds() / 3600) == (0 if way == "caught" else 1)


def test_retry_rejects_new_arguments(broker: MemoryBroker) -> None:
    with pytest.raises(TaskFailed, match="submit a new task"):
        again.delay("other arguments").get(timeout=10)


def test_revoke_stops_a_running_task_only_with_terminate(broker: MemoryBroker) -> None:
    assert long.delay(False).get(timeout=10) is False
    with pytest.raises(TaskCancelled):
        long.delay(True).get(timeout=10)


def test_app_and_tasks_can_be_pickled() -> None:
    result = app.AsyncResult("0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90")
    for value in (app, add, result, add.tq, app.tq, AsyncResult(app.tq, add.tq.handle(result.id))):
        assert pickle.loads(pickle.dumps(value)) == value == copy.deepcopy(value)


def test_explicit_retry(broker: MemoryBroker) -> None:
    result = flaky.delay(2)
    broker.run_until_idle()
    assert result.state == "RETRY"
    assert result.get(timeout=100) == 2
    assert [retries for retries, _id, _ in seen] == [0, 1, 2]
    assert {id for _, id, _ in seen} == {result.id}
    started = broker.now
    with pytest.raises(TaskFailed, match="Busy: later"):
        flaky.delay(5).get(timeout=1_000)
    assert 20 <= (broker.now - started).total_seconds() <= 30


def test_retry_without_exc_raises_max_retries_exceeded(broker: MemoryBroker) -> None:
    broker.worker(app, queues=["slow"])
    started = broker.now
    with pytest.raises(TaskFailed, match=MaxRetriesExceededError.__name__):
        hopeless.delay().get(timeout=1_000)
    assert 180 <= (broker.now - started).total_seconds() <= 200


def test_a_failure_is_final_unless_it_is_in_autoretry_for(broker: MemoryBroker) -> None:
    broken = automatic.delay("broken")
    with pytest.raises(TaskFailed, match="broken"):
        broken.get(timeout=10)
    assert (broken.state, broken.tq.status().attempt, seen) == ("FAILURE", 1, ["broken"])
    assert "ValueError" in str(broken.get(propagate=False))
    assert "raise ValueError" in (broken.traceback or "")
    seen.clear()
    started = broker.now
    assert automatic.delay("busy").get(timeout=1_000) == "busy"
    assert 6 <= (broker.now - started).total_seconds() < 8, "2 s and 4 s"


def test_get_raises_the_task_exception(broker: MemoryBroker) -> None:
    """The error is an instance of both the task's exception class and tq's."""
    broken = automatic.delay("broken")
    with pytest.raises(ValueError, match="ValueError: broken") as caught:
        broken.get(timeout=10)
    for error in (caught.value, broken.result, pickle.loads(pickle.dumps(caught.value))):
        assert isinstance(error, ValueError)
        assert isinstance(error, TaskFailed)
        assert error.args == ("broken",)
        assert error.remote is not None
        assert "raise ValueError" in error.remote.traceback
    with pytest.raises(Busy):
        flaky.delay(5).get(timeout=1_000)
    with pytest.raises(Refused) as refused:
        refuse.delay().get(timeout=10)
    assert refused.value.args == ("404 not here",)
    with pytest.raises(TimeoutError):
        add.apply_async((1,), countdown=60).get(timeout=1)


def test_revoke_and_forget(broker: MemoryBroker) -> None:
    result = add.apply_async((1,), countdown=60)
    with pytest.raises(InvalidState):
        result.forget()
    assert result.result is None
    with pytest.raises(WaitTimeout):
        result.get(timeout=1, propagate=False)
    result.revoke(terminate=True)
    assert (result.state, result.ready()) == ("REVOKED", True)
    assert isinstance(result.result, TaskCancelled)
    result.forget()
    assert result.state == "PENDING"


def test_a_time_limit_and_an_ignored_result(broker: MemoryBroker) -> None:
    result = quiet.delay()
    broker.run_until_done()
    broker.advance(2)
    assert result.state == "SUCCESS"
    with pytest.raises(NotFound, match="result"):
        result.get(timeout=10)


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"rate_limit": "10/s"}, "rate_limit='10/s'"),
        ({"serializer": "pickle"}, "serializer='pickle'.*serializer='json'"),
        ({"acks_late": False}, "acks_late=False.*acks_late=True"),
        ({"max_retries": None}, "max_retries=None"),
        ({"base": object}, "base="),
    ],
)
def test_unsupported_option_is_rejected_by_name(options: dict[str, Any], named: str) -> None:
    with pytest.raises(Unsupported, match=named):
        Celery("x").task(lambda: None, **{"name": "x", **options})


def test_unsupported_features_are_rejected(broker: MemoryBroker) -> None:
    assert not hasattr(add, "subtask")
    for use in (lambda: app.conf, lambda: add.apply_async((1,), link=add), lambda: add.subtask([])):
        with pytest.raises(Unsupported, match=r"Celery\.conf|link=|Task\.subtask"):
            use()
    with pytest.raises(Unsupported, match="expires"):
        add.apply_async((1,), expires=broker.now)
    with pytest.raises(NotFound, match="no task 'nobody'"):
        app.send_task("nobody")
    with pytest.raises(ConfigError, match="broker='redis://localhost'"):
        Celery("x", broker="redis://localhost")
    with pytest.raises(ConfigError, match="backend='rpc://'"):
        Celery("x", backend="rpc://")


def test_unsupported_imports_and_attributes_are_rejected(broker: MemoryBroker) -> None:
    with pytest.raises(ImportError, match=r"celery\.shared_task.*@app\.task"):
        from tq.contrib.celery import shared_task  # type: ignore[attr-defined]  # noqa: F401
    with pytest.raises(ImportError, match="cannot import name 'shred_task'"):
        from tq.contrib.celery import shred_task  # type: ignore[attr-defined]  # noqa: F401
    with pytest.raises(Unsupported, match=r"AsyncResult\.collect"):
        add.delay(1, 2).collect()
