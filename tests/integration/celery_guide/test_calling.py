"""Calling Tasks."""

import datetime
import time
from typing import Any

import pytest
from celery import Celery, group
from celery.exceptions import TaskRevokedError

from tests.integration.celery_guide.conftest import GuideApp
from tests.integration.cluster.processes import find_free_ports

TIMEOUT_S = 30
WORKER = ("-c", "2", "-Q", "calling,priority.high")
ETA = datetime.timedelta(seconds=1)


def now() -> datetime.datetime:
    return datetime.datetime.now(datetime.UTC)


@pytest.mark.short
def test_three_ways_to_call(page: GuideApp) -> None:
    assert page.add(2, 2) == 4
    assert page.add.delay(2, y=2).get(timeout=TIMEOUT_S) == 4
    assert page.add.apply_async((2,), {"y": 3}).get(timeout=TIMEOUT_S) == 5
    assert page.app.send_task(page.add.name, (4, 4)).get(timeout=TIMEOUT_S) == 8
    assert page.add.s(2, 2).apply_async().get(timeout=TIMEOUT_S) == 4


@pytest.mark.short
def test_callbacks(page: GuideApp) -> None:
    result = page.add.apply_async((2, 2), link=page.add.s(16))
    assert result.get(timeout=TIMEOUT_S) == 4
    assert result.children[0].get(timeout=TIMEOUT_S) == 20
    result = page.add.apply_async((2, 2), link=[page.add.s(16), page.add.s(1)])
    result.get(timeout=TIMEOUT_S)
    assert [child.get(timeout=TIMEOUT_S) for child in result.children] == [[20, 5]]


@pytest.mark.short
def test_an_errback_gets_the_request_and_the_exception(page: GuideApp) -> None:
    result = page.fail.apply_async(("no",), link_error=page.on_error.s())
    page.wait_for_log(f"{result.id} raised ValueError('no')")


def test_on_message(page: GuideApp) -> None:
    messages: list[Any] = []
    result = page.hello.delay(1, 1)
    assert result.get(timeout=TIMEOUT_S, on_message=messages.append, propagate=False) == "hello world: 2"
    assert [(body["task_id"], body["status"], body["result"]) for body in messages if body["task_id"] == result.id] == [
        (result.id, "PROGRESS", {"progress": 50}),
        (result.id, "PROGRESS", {"progress": 90}),
        (result.id, "SUCCESS", "hello world: 2"),
    ]


def test_eta_and_countdown(page: GuideApp) -> None:
    began = time.monotonic()
    results = [page.add.apply_async((2, 2), countdown=1), page.add.apply_async((2, 2), eta=now() + ETA)]
    assert [result.get(timeout=TIMEOUT_S) for result in results] == [4, 4]
    assert time.monotonic() - began >= 1


@pytest.mark.short
def test_expired_task_is_revoked(page: GuideApp) -> None:
    assert page.add.apply_async((1, 1), expires=60).get(timeout=TIMEOUT_S) == 2
    assert page.add.apply_async((1, 1), expires=now() + datetime.timedelta(days=1)).get(timeout=TIMEOUT_S) == 2
    late = page.add.apply_async((1, 1), expires=now() - ETA)
    with pytest.raises(TaskRevokedError):
        late.get(timeout=TIMEOUT_S)
    assert late.state == "REVOKED"


def test_unreachable_broker_raises_operational_error(page: GuideApp) -> None:
    (port,) = find_free_ports(1)
    with Celery("away", broker=f"{page.backend.name}://127.0.0.1:{port}/", set_as_current=False) as app:

        @app.task
        def add(x: int, y: int) -> int:
            return x + y

        with pytest.raises(add.OperationalError):
            add.apply_async((2, 2), retry=False)
        with pytest.raises(add.OperationalError):
            add.apply_async((2, 2), retry=True, retry_policy={"max_retries": 1, "interval_start": 0})


@pytest.mark.parametrize("serializer", ["json", "pickle", "yaml"])
def test_serializers(page: GuideApp, serializer: str) -> None:
    kinds = page.kinds.apply_async((1.5, (1, 2), "ü", {"a": None}), serializer=serializer).get(timeout=TIMEOUT_S)
    assert kinds == ["float", "tuple" if serializer == "pickle" else "list", "str", "dict"]


@pytest.mark.parametrize("compression", ["zlib", "bzip2", "gzip", "lzma"])
def test_compression(page: GuideApp, compression: str) -> None:
    assert (
        page.add.apply_async(("a" * 10_000, "b"), compression=compression).get(timeout=TIMEOUT_S) == "a" * 10_000 + "b"
    )


def test_explicit_connection_and_producer(page: GuideApp) -> None:
    numbers = [(2, 2), (4, 4), (8, 8)]
    with page.app.pool.acquire(block=True) as connection, page.app.amqp.Producer(connection) as producer:
        results = [page.add.apply_async(pair, producer=producer) for pair in numbers]
    assert [result.get(timeout=TIMEOUT_S) for result in results] == [4, 8, 16]
    assert group(page.add.s(i, j) for i, j in numbers).apply_async().get(timeout=TIMEOUT_S) == [4, 8, 16]


def test_a_queue_by_name(page: GuideApp) -> None:
    assert page.where.apply_async(queue="priority.high").get(timeout=TIMEOUT_S) == "priority.high"
    assert page.where.delay().get(timeout=TIMEOUT_S) == "calling"


def test_an_ignored_result_is_none(page: GuideApp) -> None:
    assert page.add.apply_async((1, 2), ignore_result=True).get() is None
    assert page.add.apply_async((1, 2), ignore_result=False).get(timeout=TIMEOUT_S) == 3


@pytest.mark.short
def test_custom_task_id(page: GuideApp) -> None:
    result = page.add.apply_async((1, 2), task_id=f"my own id {page.backend.name}")
    assert (result.id, result.get(timeout=TIMEOUT_S)) == (f"my own id {page.backend.name}", 3)


@pytest.mark.parametrize("priority", [0, 5, 9, 255])
def test_priorities_are_accepted(page: GuideApp, priority: int) -> None:
    assert page.add.apply_async((1, 2), priority=priority).get(timeout=TIMEOUT_S) == 3
