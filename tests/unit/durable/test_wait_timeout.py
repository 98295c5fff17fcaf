"""A timeout that has failed an attempt does not fail every retry."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from tq import App, Retry, WaitTimeout
from tq.testing import memory_broker

app = App()
paid = app.signal("paid", int)
answer = app.promise("answer", int)


@contextmanager
def retried() -> Iterator[None]:
    """Replace the timeout, which by itself would end the task's attempts."""
    try:
        yield
    except WaitTimeout as error:
        raise ConnectionError from error


def wait(kind: str) -> int:
    with retried():
        return paid.receive(timeout=60) if kind == "signal" else answer.task(key="k").result(timeout=60)


async def await_(kind: str) -> int:
    with retried():
        return await (paid.areceive(timeout=60) if kind == "signal" else answer.task(key="k").aresult(timeout=60))


RETRY = Retry(max_attempts=2, backoff_base=100, jitter=0)
TASKS: list[Any] = [
    app.task(name="plain", retry=RETRY)(wait),
    app.durable_task(name="def", retry=RETRY)(wait),
    app.durable_task(name="trio", retry=RETRY)(await_),
]
pytestmark = [
    pytest.mark.usefixtures("unchecked_histories"),
    pytest.mark.parametrize("task", TASKS, ids=lambda task: task.name),
    pytest.mark.parametrize("kind", ["signal", "promise"]),
]


def test_automatic_retry_takes_a_late_value(task: Any, kind: str) -> None:
    with memory_broker() as broker:
        broker.run(app)
        handle = task.submit(kind)
        broker.advance(100)
        paid.send(handle, 5)
        answer.complete("k", 5)
        assert handle.result(timeout=100) == 5


@pytest.mark.roles(app="operator", reason="retries a task")
def test_only_a_manual_retry_waits_again(task: Any, kind: str) -> None:
    with memory_broker() as broker:
        broker.run(app)
        handle = task.submit(kind)
        for _ in range(2):
            broker.advance(50)
            assert handle.status().state == "waiting"
            broker.advance(120)
            assert handle.status().state == "dead"
            handle.retry()
        broker.advance(50)
        paid.send(handle, 5)
        answer.complete("k", 5)
        assert handle.result(timeout=5) == 5
