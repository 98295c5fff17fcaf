"""Pausing, resuming and configuring queues: the requests, the replies and the resulting state."""

import socket
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

import pytest

from tests.unit.client.rig import CoreRig, ScriptedRunner
from tq import Client, Retry, TaskSpec
from tq.client import decode
from tq.client.models import QueueInfo, QueueSettings
from tq.client.operations.tasks import Operations
from tq.client.specs import Debounce
from tq.errors import BatchRefused, InvalidRequest, QueueFull
from tq.protocol import messages as m
from tq.testing import memory_broker


@pytest.fixture
def client() -> Iterator[Client]:
    with memory_broker(start=datetime.now(UTC)) as broker:
        yield broker.client


def request_of(method: str, *args: Any, **kwargs: Any) -> Any:
    """Return the single request that a client method sends."""
    rig = CoreRig()
    verbs = Operations(rig.core, rig.clock, rig.random, 1_000)
    runner = ScriptedRunner(
        getattr(verbs, method)(*args, **kwargs), lambda request: m.SetQueueReply(request.rid, 1, {}), rig.clock
    )
    assert runner.run() == QueueSettings()
    (request,) = runner.requests
    assert isinstance(request, m.SetQueue)
    return request


def test_request_contains_the_changes() -> None:
    request = request_of("pause", "mail", "deploy", by="ana")
    assert (request.queue, request.by, request.changes) == ("mail", "ana", {"paused": True, "reason": "deploy"})
    assert len(request.operation) == 16
    assert request_of("resume", "mail").changes == {"paused": False}
    assert request_of("resume", "mail").by == "unknown"
    assert request_of("set_queue", "mail").changes == {}


def test_seconds_become_milliseconds_and_none_resets() -> None:
    retry = Retry(max_attempts=3, backoff_base=0.5, factor=1.5, cap=9, jitter=0.1)
    request = request_of(
        "set_queue",
        "mail",
        max_length=5,
        timeout=1.5,
        expires_in=2,
        result_ttl=None,
        retry=retry,
        finished_keep=0,
        dead_keep=None,
    )
    assert request.changes == {
        "max_length": 5,
        "timeout_ms": 1_500,
        "expires_in_ms": 2_000,
        "result_ttl_ms": None,
        "finished_keep_ms": 0,
        "dead_keep_ms": None,
        "retry": [3, 500, 1_500, 9_000, 100],
    }
    assert request_of("set_queue", "mail", retry=None, max_length=None).changes == {"retry": None, "max_length": None}


def test_non_numeric_setting_is_rejected_before_sending() -> None:
    for field in ("timeout", "expires_in", "result_ttl", "finished_keep", "dead_keep"):
        with pytest.raises(InvalidRequest, match=field):
            request_of("set_queue", "mail", **{field: "soon"})


def test_pause_and_resume(client: Client) -> None:
    session = client.register_worker(["echo"], queues=["mail"])
    task = client.submit("echo", queue="mail")
    settings = client.pause("mail", "deploy", by="ana")
    assert settings.paused is not None
    assert (settings.paused.by, settings.paused.reason) == ("ana", "deploy")
    assert abs(settings.paused.since - time.time()) < 60
    assert session.claim() == []
    assert "queue 'mail' was paused by ana" in client.explain(task.id).why
    assert client.resume("mail") == QueueSettings()
    assert [grant.id for grant in session.claim()] == [task.id]


def test_author_defaults_to_the_current_user(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    paused = client.pause("mail").paused
    assert paused is not None
    assert paused.by.endswith("@" + socket.gethostname())
    monkeypatch.setenv("LOGNAME", "ana")
    with Client("127.0.0.1:1") as other:
        assert other._operations.caller_name == f"ana@{socket.gethostname()}"


def test_settings_round_trip(client: Client) -> None:
    retry = Retry(max_attempts=3, backoff_base=0.5)
    stored = client.set_queue(
        "mail", max_length=2, timeout=1.5, expires_in=60, result_ttl=0, retry=retry, finished_keep=3_600
    )
    assert stored == QueueSettings(
        max_length=2, timeout=1.5, expires_in=60, result_ttl=0, retry=retry, finished_keep=3_600
    )
    client.submit("echo", queue="mail", delay=60)
    (queue,) = client.queues()
    assert queue.settings == stored
    assert (queue.length, queue.scheduled, queue.pending_total) == (1, 1, 0)
    assert client.set_queue("mail", max_length=None).max_length is None
    assert client.set_queue("mail").timeout == 1.5


def test_full_queue_raises_or_is_reported_per_item(client: Client) -> None:
    client.set_queue("mail", max_length=1)
    first = client.submit("echo", queue="mail", idempotency_key="k")
    with pytest.raises(QueueFull, match=r"'mail' is full \(1 of 1") as error:
        client.submit("echo", queue="mail")
    assert error.value.retryable
    assert error.value.retry_after == 1.0
    assert error.value.detail == {"queue": "mail", "length": 1, "max_length": 1}
    again, refused, other = client.submit_many(
        [TaskSpec("echo", queue="mail", idempotency_key="k"), TaskSpec("echo", queue="mail"), TaskSpec("echo")]
    )
    assert (again.outcome, again.id) == ("duplicate", first.id)
    assert refused.outcome == "queue_full"
    assert isinstance(refused.error, QueueFull)
    assert other.outcome == "created"
    with pytest.raises(BatchRefused) as batch:
        client.submit_many([TaskSpec("echo"), TaskSpec("echo", queue="mail")], atomic=True)
    assert [item.outcome for item in batch.value.items] == ["not_done", "queue_full"]


def test_explicit_retry_policy_overrides_the_queue_default(client: Client) -> None:
    client.set_queue("mail", retry=Retry(max_attempts=1), timeout=9)
    explicit = client.submit("echo", queue="mail", retry=Retry())
    implicit = client.submit("echo", queue="mail", tags=["t"])
    assert (client.get(explicit.id).attempts_max, client.get(implicit.id).attempts_max) == (20, 1)
    assert client.get(explicit.id).timeout == client.get(implicit.id).timeout == 9


def test_limits_can_be_set_and_reset(client: Client) -> None:
    expected: dict[str, Any] = {
        "concurrency": 8,
        "rate": "100/s",
        "key_concurrency": 1,
        "key_rate": "5/m burst 2",
        "wait_max": 60,
    }
    done = client.set_queue("mail", **expected)
    assert {name: getattr(done, name) for name in expected} == expected
    assert client.set_queue("mail", **dict.fromkeys(expected)) == QueueSettings()


@pytest.mark.parametrize(
    "wrong", [{"rate": "often"}, {"rate": 100}, {"concurrency": 0}, {"key_rate": "0/s"}, {"wait_max": 0}]
)
def test_invalid_limits_are_rejected_by_name(client: Client, wrong: dict[str, Any]) -> None:
    with pytest.raises(InvalidRequest, match=next(iter(wrong))):
        client.set_queue("mail", max_length=5, **wrong)
    assert client.queues() == []


def test_unknown_settings_are_preserved(client: Client) -> None:
    assert decode.queue_settings({"max_length": 1, "colour": "red"}) == QueueSettings(
        max_length=1, more={"colour": "red"}
    )
    assert decode.queue_info({"name": "mail"}) == QueueInfo("mail"), "one of an earlier broker has none"


def test_wait_follows_a_debounced_replacement(client: Client) -> None:
    first = client.submit("echo", b"1", unique=Debounce("k", 0.001))
    last = client.submit("echo", b"2", unique=Debounce("k", 0.001))
    assert client.get(first.id).replaced_by == last.id
    assert f"replaced by task {last.id.replace('-', '')}" in client.explain(first.id).why
    client.cancel(last.id)
    assert client.wait(first.id, timeout=30).id == last.id
