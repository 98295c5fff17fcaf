"""The Celery result backend without a worker: races between writers, size limits and batched reads."""

import json
import uuid
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery, states
from celery.exceptions import TimeoutError
from kombu.exceptions import EncodeError

from tests.integration.cluster.processes import Broker
from tq import Client
from tq.contrib.celery_transport.endings import read_notice, record_ending
from tq.contrib.celery_transport.messages import NO_TAG
from tq.model.notices import NOTICE_QUEUE, notice_type


@pytest.fixture
def app(shared_broker: Broker) -> Iterator[Celery]:
    url = f"tq://{shared_broker.address}"
    with Celery("results", broker=url, backend=url, set_as_current=False) as app:
        yield app


def simulate_stale_read(app: Celery, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make Celery's read before a write return a stale state, as if another writer had won the race."""
    monkeypatch.setattr(app.backend, "_get_task_meta_for", lambda _id: {"status": states.PENDING})


@pytest.mark.parametrize(("final_state", "result"), [(states.SUCCESS, 3), (states.FAILURE, ValueError("no"))])
def test_late_retry_does_not_overwrite_a_final_state(
    app: Celery, monkeypatch: pytest.MonkeyPatch, final_state: str, result: Any
) -> None:
    id = str(uuid.uuid4())
    app.backend.store_result(id, result, final_state)
    with monkeypatch.context() as patch:
        simulate_stale_read(app, patch)
        app.backend.store_result(id, ValueError("later"), states.RETRY)
    assert app.AsyncResult(id).state == final_state


def test_success_is_never_overwritten(app: Celery, monkeypatch: pytest.MonkeyPatch) -> None:
    """A worker that was presumed dead can report a failure long after another worker completed the task."""
    id = str(uuid.uuid4())
    app.backend.store_result(id, 3, states.SUCCESS)
    with monkeypatch.context() as patch:
        simulate_stale_read(app, patch)
        for state in (states.FAILURE, states.REVOKED):
            app.backend.store_result(id, ValueError("late"), state)
    assert app.AsyncResult(id).get(timeout=10) == 3


def test_failure_is_overwritten_by_a_rerun(app: Celery) -> None:
    id = str(uuid.uuid4())
    for state, result in [(states.FAILURE, ValueError("no")), (states.STARTED, {}), (states.RETRY, ValueError("no"))]:
        app.backend.store_result(id, result, state)
        assert app.AsyncResult(id).state == state
    app.backend.store_result(id, 3, states.SUCCESS)
    assert app.AsyncResult(id).state == states.SUCCESS


def test_chord_body_receives_an_ignored_result_that_is_stored_slowly(
    app: Celery, client: Client, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The second member finishes while the first member is about to store its result."""
    backend, store_result = app.backend, app.backend._store_chord_only_result
    app.conf.result_chord_join_timeout = 0.1
    header = app.GroupResult(str(uuid.uuid4()), [app.AsyncResult(str(uuid.uuid4())) for _ in range(2)])
    backend.apply_chord((header.id, header.results), None)
    backend.set_chord_size(header.id, 2)
    body = app.signature("total", queue=queue, task_id=str(uuid.uuid4()))

    def finish_member(index: int) -> None:
        request = SimpleNamespace(id=header.results[index].id, group=header.id, group_index=index, chord=body.clone())
        backend.on_chord_part_return(request, states.SUCCESS, index)

    def store_after_second_member(*arguments: Any) -> None:
        monkeypatch.setattr(backend, "_store_chord_only_result", store_result)
        finish_member(1)
        store_result(*arguments)

    monkeypatch.setattr(backend, "_store_chord_only_result", store_after_second_member)
    finish_member(0)
    assert [task.id for task in client.list(queue=queue).tasks] == [body.id]


def test_oversized_result_raises_encode_error(app: Celery) -> None:
    id = str(uuid.uuid4())
    with pytest.raises(EncodeError, match=r"the result has 11,000,\d+ bytes.* 10,485,760"):
        app.backend.store_result(id, "x" * 11_000_000, states.SUCCESS)
    app.backend.store_result(id, ValueError("x" * 11_000_000), states.FAILURE, traceback="t" * 11_000_000)
    with pytest.raises(EncodeError, match="ValueError: the result has 22,"):
        app.AsyncResult(id).get(timeout=10)


def test_task_cancelled_in_tq_is_reported_as_revoked(app: Celery, client: Client) -> None:
    """This includes scheduled tasks and non-Celery tasks, but not tasks with ``ignore_result``."""
    sent = app.send_task("nobody", countdown=60)
    ignored = app.send_task("nobody", countdown=60, ignore_result=True)
    message = json.loads(client.get(sent.id).payload or b"")
    message["properties"] |= {"delivery_tag": NO_TAG, "expiration": "60000"}
    scheduled = client.submit("nobody", json.dumps(message).encode(), delay=60)
    other = client.submit("other", b"\xff", delay=60)
    ids = [sent.id, scheduled.id, other.id, ignored.id]
    client.cancel_many(ids)
    assert [app.AsyncResult(id).state for id in ids] == ["REVOKED"] * 3 + ["PENDING"]


def test_get_many_batches_its_requests(app: Celery, shared_broker: Broker, client: Client) -> None:
    """The batch also reports a cancelled task, for which Celery never stores a result."""
    ids = [str(uuid.uuid4()) for _ in range(2_500)]
    for id in ids[::100]:
        app.backend.store_result(id, 1, states.SUCCESS)
    cancelled = app.send_task("nobody", task_id=ids[-1])
    client.cancel(cancelled.id)
    before = count_requests(shared_broker)
    statuses: dict[str, str] = {}
    with pytest.raises(TimeoutError):
        statuses.update((id, meta["status"]) for id, meta in app.backend.get_many(ids, timeout=1))
    assert statuses.pop(cancelled.id) == states.REVOKED
    assert set(statuses.values()) == {states.SUCCESS}
    assert count_requests(shared_broker) - before < 100


def test_parents_of_a_result_are_read_in_batches(app: Celery, shared_broker: Broker) -> None:
    ids = [str(uuid.uuid4()) for _ in range(500)]
    header = app.GroupResult(str(uuid.uuid4()), [app.AsyncResult(id) for id in ids])
    body = app.AsyncResult(str(uuid.uuid4()), parent=header)
    before = count_requests(shared_broker)
    with pytest.raises(TimeoutError):
        body.get(timeout=0.1)
    assert count_requests(shared_broker) - before < 100
    app.backend.store_result(ids[-1], ValueError("no"), states.FAILURE)
    with pytest.raises(ValueError, match="no"):
        body.get(timeout=10)


def count_requests(broker: Broker) -> float:
    lines = broker.http("/metrics")[1].splitlines()
    return next(float(line.split()[-1]) for line in lines if line.startswith("tq_requests_total"))


def handle_next_notice(app: Celery, client: Client, queue: str) -> None:
    with client.register_worker([notice_type(queue)], [NOTICE_QUEUE]) as session:
        (grant,) = session.claim(5, wait=30)
        ending = read_notice(client, grant.payload)
        assert ending is not None
        record_ending(app, ending, "worker")


def test_purge_creates_no_notices(app: Celery, client: Client, queue: str) -> None:
    app.send_task("add", queue=queue)
    with app.connection_for_write() as connection:
        assert connection.default_channel.queue_purge(queue) == 1
    client.cancel(app.send_task("add", queue=queue).id)
    handle_next_notice(app, client, queue)
    assert len(client.list(type=notice_type(queue)).tasks) == 1


@pytest.mark.parametrize("prefix", ["", "not-a-uuid-"])
def test_state_from_a_notice_follows_the_task(app: Celery, client: Client, queue: str, prefix: str) -> None:
    id = app.send_task("add", queue=queue, task_id=f"{prefix}{uuid.uuid4()}").id
    (task,) = client.list(queue=queue).tasks
    client.cancel(task.id)
    handle_next_notice(app, client, queue)
    assert app.AsyncResult(id).state == states.REVOKED
    client.retry(task.id)
    assert app.AsyncResult(id).state == states.PENDING
    with app.backend.reading_ahead([id]):
        assert app.AsyncResult(id).state == states.PENDING
    with pytest.raises(TimeoutError):
        app.AsyncResult(id).get(timeout=0.01)
    client.cancel(task.id)
    client.purge(task.id)
    assert app.AsyncResult(id).state == states.REVOKED


@pytest.mark.parametrize(("state", "result"), [("PROGRESS", {"done": 1}), (states.RETRY, ValueError("later"))])
def test_late_write_keeps_the_state_from_a_notice(
    app: Celery, client: Client, queue: str, state: str, result: Any
) -> None:
    id = app.send_task("add", queue=queue).id
    client.cancel(id)
    handle_next_notice(app, client, queue)
    app.backend.store_result(id, result, state)
    client.purge(id)
    app.backend.store_result(id, result, state)
    assert app.AsyncResult(id).state == states.REVOKED


def test_retried_task_reports_progress_after_its_notice(app: Celery, client: Client, queue: str) -> None:
    id = app.send_task("add", queue=queue).id
    client.cancel(id)
    handle_next_notice(app, client, queue)
    client.retry(id)
    app.backend.store_result(id, 50, "PROGRESS")
    assert app.AsyncResult(id).state == "PROGRESS"
