"""Celery's results as notes of tq, without a worker: who writes when."""

from __future__ import annotations

import json
import uuid
from collections.abc import Iterator
from typing import Any

import pytest
from celery import Celery, states
from celery.exceptions import TimeoutError
from kombu.exceptions import EncodeError

from tests.integration.cluster.processes import Broker
from tq import Client
from tq.contrib.celery_transport.messages import NO_TAG


@pytest.fixture
def app(shared_broker: Broker) -> Iterator[Celery]:
    url = f"tq://{shared_broker.address}"
    with Celery("results", broker=url, backend=url, set_as_current=False) as app:
        yield app


def has_read_before(app: Celery, monkeypatch: pytest.MonkeyPatch) -> None:
    """Celery looks at the state before it writes one. Here the other one comes between."""
    monkeypatch.setattr(app.backend, "_get_task_meta_for", lambda _id: {"status": states.PENDING})


@pytest.mark.parametrize(("end", "result"), [(states.SUCCESS, 3), (states.FAILURE, ValueError("no"))])
def test_the_end_stays_when_the_retry_before_it_is_written_late(
    app: Celery, monkeypatch: pytest.MonkeyPatch, end: str, result: Any
) -> None:
    id = str(uuid.uuid4())
    app.backend.store_result(id, result, end)
    with monkeypatch.context() as patch:
        has_read_before(app, patch)
        app.backend.store_result(id, ValueError("later"), states.RETRY)
    assert app.AsyncResult(id).state == end


def test_a_success_is_for_good(app: Celery, monkeypatch: pytest.MonkeyPatch) -> None:
    """A worker that was taken for dead may fail long after another one has done its task."""
    id = str(uuid.uuid4())
    app.backend.store_result(id, 3, states.SUCCESS)
    with monkeypatch.context() as patch:
        has_read_before(app, patch)
        for state in (states.FAILURE, states.REVOKED):
            app.backend.store_result(id, ValueError("late"), state)
    assert app.AsyncResult(id).get(timeout=10) == 3


def test_what_failed_may_be_run_again(app: Celery) -> None:
    id = str(uuid.uuid4())
    for state, result in [(states.FAILURE, ValueError("no")), (states.STARTED, {}), (states.RETRY, ValueError("no"))]:
        app.backend.store_result(id, result, state)
        assert app.AsyncResult(id).state == state
    app.backend.store_result(id, 3, states.SUCCESS)
    assert app.AsyncResult(id).state == states.SUCCESS


def test_a_result_that_is_too_large(app: Celery) -> None:
    id = str(uuid.uuid4())
    with pytest.raises(EncodeError, match=r"the result has 11,000,\d+ bytes.* 10,485,760"):
        app.backend.store_result(id, "x" * 11_000_000, states.SUCCESS)
    app.backend.store_result(id, ValueError("x" * 11_000_000), states.FAILURE, traceback="t" * 11_000_000)
    with pytest.raises(EncodeError, match="ValueError: the result has 22,"):
        app.AsyncResult(id).get(timeout=10)


def test_what_ended_without_a_word_of_celerys(app: Celery, client: Client) -> None:
    """Revoked, also if a schedule has sent it or it is none of Celery's; unless nobody was to know."""
    sent = app.send_task("nobody", countdown=60)
    ignored = app.send_task("nobody", countdown=60, ignore_result=True)
    message = json.loads(client.get(sent.id).payload or b"")
    message["properties"] |= {"delivery_tag": NO_TAG, "expiration": "60000"}
    scheduled = client.submit("nobody", json.dumps(message).encode(), delay=60)
    other = client.submit("other", b"\xff", delay=60)
    ids = [sent.id, scheduled.id, other.id, ignored.id]
    client.cancel_many(ids)
    assert [app.AsyncResult(id).state for id in ids] == ["REVOKED"] * 3 + ["PENDING"]


def test_who_waits_for_many_asks_once(app: Celery, shared_broker: Broker, client: Client) -> None:
    """Also for one that was cancelled, and of which Celery will never say a word."""
    ids = [str(uuid.uuid4()) for _ in range(2_500)]
    for id in ids[::100]:
        app.backend.store_result(id, 1, states.SUCCESS)
    cancelled = app.send_task("nobody", task_id=ids[-1])
    client.cancel(cancelled.id)
    before = requests(shared_broker)
    ended: dict[str, str] = {}
    with pytest.raises(TimeoutError):
        ended.update((id, meta["status"]) for id, meta in app.backend.get_many(ids, timeout=1))
    assert ended.pop(cancelled.id) == states.REVOKED
    assert set(ended.values()) == {states.SUCCESS}
    assert requests(shared_broker) - before < 100


def test_the_parents_of_a_result_are_read_in_batches(app: Celery, shared_broker: Broker) -> None:
    ids = [str(uuid.uuid4()) for _ in range(500)]
    header = app.GroupResult(str(uuid.uuid4()), [app.AsyncResult(id) for id in ids])
    body = app.AsyncResult(str(uuid.uuid4()), parent=header)
    before = requests(shared_broker)
    with pytest.raises(TimeoutError):
        body.get(timeout=0.1)
    assert requests(shared_broker) - before < 100
    app.backend.store_result(ids[-1], ValueError("no"), states.FAILURE)
    with pytest.raises(ValueError, match="no"):
        body.get(timeout=10)


def requests(broker: Broker) -> float:
    lines = broker.http("/metrics")[1].splitlines()
    return next(float(line.split()[-1]) for line in lines if line.startswith("tq_requests_total"))
