"""The complete wording of the app's messages. Other tests check exception classes, details and values."""

from collections.abc import Callable
from typing import Any, cast

import pytest
from syrupy.assertion import SnapshotAssertion

from tq import App, Retry, TaskFailed, TqError, group
from tq.testing import inline


def add(a: int, b: int) -> int:
    return a + b


def message_of(call: Callable[[], object]) -> str:
    with pytest.raises((TqError, TypeError, AttributeError)) as caught:
        call()
    return f"{type(caught.value).__name__}: {caught.value}"


def test_celery_hints(snapshot: SnapshotAssertion) -> None:
    app: Any = App()
    task, retry = app.task(name="add")(add), cast("Any", Retry)
    handle = app.handle(bytes(16))
    calls = [
        lambda: task.delay(1, 2),
        lambda: task.apply_async((1, 2)),
        lambda: task.s(1, 2),
        lambda: task.si(1, 2),
        lambda: task.task(1, 2).apply_async(),
        lambda: task.options(countdown=5),
        lambda: task.options(eta=5),
        lambda: task.submit(1, 2, countdown=5),
        lambda: task.submit(1, 2, queue="mail"),
        lambda: app.task(max_retries=3),
        lambda: app.task(bind=True),
        lambda: app.task(acks_late=True),
        lambda: retry(backoff=2),
        lambda: handle.get(),
        lambda: handle.ready(),
    ]
    assert [message_of(call) for call in calls] == snapshot


def test_invalid_calls(snapshot: SnapshotAssertion) -> None:
    app: Any = App()
    task = app.task(name="add")(add)
    calls = [
        lambda: app.task(name="other", runtime="trio")(add),
        lambda: app.task(name="other", executor="fiber")(add),
        lambda: app.task(name="other", retry_on="ValueError")(add),
        lambda: app.promise("add", bool),
        lambda: app.cron("@daily")(add),
        lambda: task.options(prioritty=1),
        lambda: task.spec(1),
        lambda: task.spec(1, 2, c=3),
        lambda: task.spec("1", 2),
        lambda: task.task(1, 2).then(task, a=1, b=2),
        lambda: task.task(1, 2).then(task.task(1, 2), 3),
        lambda: group([task.task(1, 2)]).options(queue="mail"),
        lambda: group([task]),
    ]
    assert [message_of(call) for call in calls] == snapshot


def test_invalid_results(snapshot: SnapshotAssertion) -> None:
    app = App()
    values = [object(), {"rows": [{1}]}, {1: "one"}, float("nan")]
    task = app.task(name="report")(lambda index: values[index])
    messages = []
    with inline(app):
        for index in range(len(values)):
            with pytest.raises(TaskFailed) as caught:
                task.submit(index).result()
            messages.append(caught.value.detail["error_message"])
    assert messages == snapshot
