"""``TaskHandle``: results, errors, cancellation and timeouts."""

from typing import Any

import pytest
import trio

from tests.unit.app.rig import Worker, failed
from tq import App, NotFound, RemoteError, Retry, TaskCancelled, TaskExpired, TaskFailed, TaskHandle, WaitTimeout
from tq.app.handle import EXPLAIN_TIMEOUT_S
from tq.client.models import Submitted, TaskInfo
from tq.errors import BrokerUnavailable, InvalidRequest, InvalidState
from tq.testing import inline, memory_broker


def fails(word: str) -> int:
    raise ValueError(f"no such {word}")


def works(n: int) -> list[int]:
    return list(range(n))


def test_failure_includes_the_remote_traceback(app: App, worker: Worker) -> None:
    handle = app.task(retry=Retry(max_attempts=1))(fails).submit("mailbox")
    worker.run()
    with pytest.raises(TaskFailed) as caught:
        handle.result(5)
    text = str(caught.value)
    assert "failed after 1 attempt" in text
    assert "ValueError: no such mailbox" in text
    assert 'raise ValueError(f"no such {word}")' in text
    assert "tq/calls/definition.py" not in text  # tq's own frames are of no use to the reader.
    cause = caught.value.__cause__
    assert isinstance(cause, RemoteError)
    assert (cause.type, cause.message) == ("ValueError", "no such mailbox")
    assert caught.value.detail["id"] == handle.id
    assert handle.retry() == "pending"
    with pytest.raises(InvalidState):
        handle.retry()


@pytest.mark.parametrize("is_async", [False, True])
def test_task_cannot_wait_for_itself(is_async: bool) -> None:
    """Its unique key makes the submission return the running task."""
    app = App(runtime="trio")
    options: Any = {"name": "again", "unique": "one", "retry": Retry(max_attempts=1)}
    if is_async:

        @app.task(**options)
        async def again() -> None:
            await (await again.asubmit()).aresult()

    else:

        @app.task(**options)
        def again() -> None:
            again.submit().result()

    with inline(app), pytest.raises(TaskFailed, match="cannot wait for its own result"):
        again.submit().result()


def test_result_of_a_pending_task_times_out(app: App) -> None:
    handle = app.task(works).submit(3)
    with pytest.raises(WaitTimeout, match="pending"):
        handle.result(0)
    assert handle.explain().why.startswith("pending")


def test_a_cancellation_that_outlasts_its_wait_is_reported_as_continuing() -> None:
    app = App(runtime="trio")

    @app.task
    async def stubborn() -> None:
        with trio.CancelScope(shield=True):
            await trio.sleep(5)
        await trio.sleep_forever()

    with memory_broker() as broker:
        broker.run(app)
        handle = stubborn.submit()
        broker.advance(1)
        with pytest.raises(WaitTimeout, match="cancellation has been requested") as raised:
            handle.cancel(wait=1)
        assert raised.value.detail == {"state": "running"}
        assert handle.cancel(wait=10) == "cancelled"


def test_cancel(app: App, worker: Worker) -> None:
    handle = app.task(works).submit(3)
    assert handle.cancel() == "cancelled"
    assert handle.cancel(wait=5) == "cancelled"
    with pytest.raises(TaskCancelled, match=handle.id):
        handle.result(5)
    assert handle.status().state == "cancelled"
    assert worker.run() == []


def test_handle_can_be_recreated_from_an_id(app: App, worker: Worker) -> None:
    task = app.task(works)
    id = task.submit(3).id
    bytes_task = app.client.submit("elsewhere", b"", id="0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90")
    worker.run()
    assert app.handle(id).result(5) == [0, 1, 2]
    assert app.handle(id).outcome == ""
    assert task.handle(id) == app.handle(id)
    assert repr(app.handle(id)) == f"<TaskHandle {id}>"
    assert repr(task.submit(1)).endswith(" created>")
    with pytest.raises(WaitTimeout):
        app.handle(bytes_task.id).result(0)
    with pytest.raises(InvalidRequest, match="id is 'x': must be a UUID"):
        app.handle("x")
    with pytest.raises(NotFound):
        app.handle("0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c99").result(5)


def handle_of(app: App, **fields: Any) -> tuple[TaskHandle[Any], TaskInfo]:
    info = TaskInfo(id="x", type="t", queue="default", priority=1, **fields)
    return app.handle(bytes(16)), info


def test_expired_result_raises_not_found(app: App) -> None:
    handle, info = handle_of(app, state="completed", result=None)
    with pytest.raises(NotFound, match="result_ttl"):
        handle._extract_result(info)


def test_expired_task_raises_task_expired(app: App) -> None:
    handle, info = handle_of(app, state="expired")
    with pytest.raises(TaskExpired):
        handle._extract_result(info)


def test_results_of_undeclared_tasks_are_decoded(app: App) -> None:
    for content_type, data, value in (
        ("application/json", b"[1]", [1]),
        ("application/octet-stream", b"\xff", b"\xff"),
        ("", b"", None),
    ):
        handle, info = handle_of(app, state="completed", result=data, result_content_type=content_type)
        assert handle._extract_result(info) == value


def test_rejected_batch_item_raises_its_error(app: App) -> None:
    error = InvalidRequest("no")
    handle: TaskHandle[Any] = TaskHandle(app, Submitted(bytes(16), "invalid", None, error), lambda info: info)
    assert handle.error is error
    for do in (handle.result, handle.status, handle.cancel, handle.retry, handle.explain, handle.events):
        with pytest.raises(InvalidRequest, match="no"):
            do()


def test_handler_error_keeps_its_type(app: App, worker: Worker) -> None:
    app.task(name="t", give_up_on=ValueError)(fails).submit("x")
    (outcome,) = worker.run()
    assert failed(outcome) == ("ValueError", "no such x", True)


@pytest.mark.parametrize("is_async", [False, True])
def test_result_timeout_includes_the_explanation(is_async: bool) -> None:
    app = App()
    task = app.task(works)
    with memory_broker() as broker, app.use(broker.client):
        handle = task.submit(3)
        with pytest.raises(WaitTimeout) as caught:
            trio.run(handle.aresult, 5) if is_async else handle.result(5)
        assert handle.explain().why in str(caught.value)
        assert "`tq worker MODULE --queues default`" in str(caught.value)


@pytest.mark.parametrize(("timeout", "explain_requests"), [(0, 0), (0.001, 1)])
def test_result_timeout_does_not_depend_on_the_explanation(timeout: float, explain_requests: int) -> None:
    timeouts = []

    class UnavailableClient:
        def wait(self, id: bytes, timeout: float) -> None:
            raise WaitTimeout("timed out", detail={"state": "pending"})

        def explain(self, id: bytes, *, timeout: float) -> None:
            timeouts.append(timeout)
            raise BrokerUnavailable("no response")

    app = App()
    with app.use(UnavailableClient()), pytest.raises(WaitTimeout) as caught:
        app.handle(bytes(16)).result(timeout)
    assert (caught.value.message, caught.value.detail) == ("timed out", {"state": "pending"})
    assert timeouts == [EXPLAIN_TIMEOUT_S] * explain_requests
