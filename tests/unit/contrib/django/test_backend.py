"""Django's task framework on an in-memory broker."""

import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from django.core.exceptions import ImproperlyConfigured
from django.db import transaction
from django.tasks import TaskResultStatus, signals, task, task_backends
from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist
from django.test import override_settings

from tests.unit.contrib.django_site import TASKS
from tq import App, InvalidRequest, Retry, group
from tq.contrib.django import TqBackend, options
from tq.testing import MemoryBroker, memory_broker

task: Any = task


@task()
def add(a: int, b: int = 1) -> int:
    return a + b


@task()
def fan_out() -> Any:
    return group([App().task(name="member")(lambda: None).task()])


@task(takes_context=True)
def attempts(context: Any) -> list[Any]:
    if context.attempt == 1 and context.task_result.args == []:
        return [context.attempt, context.task_result.id]
    raise AssertionError


@task()
@options(retry=Retry(max_attempts=2, backoff_base=60), tags=["money"])
def charge(card: str) -> None:
    raise ConnectionError(card)


@task()
async def later(word: str) -> dict[str, str]:
    return {"word": word}


@task()
def nothing_for_json() -> Any:
    return object()


@task()
@options(unique=lambda order: f"receipt:{order}")
def send_receipt(order: int) -> None: ...


@task(takes_context=True)
@options(limits=[App().limit("exports", quota="1/365d").per(lambda tenant: tenant)])
def export(context: Any, tenant: str) -> None: ...


ALIASES = ("default", "on_commit")


@pytest.fixture
def broker() -> Iterator[MemoryBroker]:
    with memory_broker() as broker:
        for alias in ALIASES:
            broker.use(task_backends[alias].app)
        yield broker


@pytest.fixture
def worker(broker: MemoryBroker) -> MemoryBroker:
    broker.worker(task_backends["default"].app)
    return broker


def ended(broker: MemoryBroker, result: Any) -> Any:
    broker.run_until_done()
    result.refresh()
    return result


def test_task_runs_under_its_django_name(worker: MemoryBroker) -> None:
    result = add.using(queue_name="mail", priority=-100).enqueue(2, b=3)
    assert (result.status, result.is_finished) == ("READY", False)
    info = worker.client.get(result.id)
    assert (info.type, info.queue, info.priority) == (f"{__name__}.add", "mail", 50)
    assert (info.payload, info.content_type) == (b'{"args":[2],"kwargs":{"b":3}}', "application/json")
    ended(worker, result)
    assert (result.status, result.return_value, result.attempts, result.errors) == (
        TaskResultStatus.SUCCESSFUL,
        5,
        1,
        [],
    )
    assert result.enqueued_at <= result.started_at == result.last_attempted_at <= result.finished_at
    again = add.get_result(result.id)
    assert again == result
    assert again.task == add.using(queue_name="mail", priority=-100)


def test_settings_may_change_after_a_task_was_enqueued(worker: MemoryBroker, monkeypatch: pytest.MonkeyPatch) -> None:
    result = add.using(queue_name="mail", priority=-100).enqueue(2)
    monkeypatch.setattr(task_backends["default"], "queues", {"default"})
    with pytest.raises(InvalidTask):
        add.using(queue_name="mail")
    assert ended(worker, result).return_value == 3
    fetched = add.get_result(result.id)
    assert (fetched.task.queue_name, fetched.task.priority, fetched.task.func) == ("mail", -100, add.func)


def test_async_task_runs_and_returns_its_result(worker: MemoryBroker) -> None:
    result = async_to_sync(later.aenqueue)("now")
    assert ended(worker, result).return_value == {"word": "now"}
    assert async_to_sync(later.aget_result)(result.id) == result


def test_calls_do_not_share_their_headers(broker: MemoryBroker) -> None:
    """Client middleware may add a header, such as the tenant, in place."""
    for django_task, args in ((add, [1]), (send_receipt, [1])):
        first, second = (task_backends["default"].app.bind(django_task, args, {}).spec(*args) for _ in range(2))
        first.headers["tenant"] = "ann"
        assert "tenant" not in second.headers


def test_times_of_the_repeated_hour_stay_distinct(broker: MemoryBroker) -> None:
    with override_settings(USE_TZ=False, TIME_ZONE="Europe/Paris"):
        tasks = [add.using(run_after=datetime(2090, 10, 29, 2, 30, fold=fold)) for fold in (0, 1)]
        first, second = [broker.client.get(each.enqueue(1).id).due_at for each in tasks]
    assert (first, second) == (3_812_920_200, 3_812_923_800)


def test_each_call_reads_a_list_of_tags_again(broker: MemoryBroker, monkeypatch: pytest.MonkeyPatch) -> None:
    tags = ["a"]
    monkeypatch.setitem(charge.func.tq_options, "tags", tags)
    charge.enqueue("visa")
    tags.append("b")
    assert broker.client.get(charge.enqueue("visa").id).tags == ("a", "b")


def test_run_after_delays_the_task(worker: MemoryBroker) -> None:
    when = datetime(2026, 1, 1, 3, tzinfo=UTC)  # The broker's clock starts at midnight.
    result = add.using(run_after=when).enqueue(1)
    worker.run_until_idle()
    assert worker.client.get(result.id).state == "scheduled"
    assert ended(worker, result).started_at >= when
    assert add.get_result(result.id).task.run_after == when


def test_task_context_has_the_attempt(worker: MemoryBroker) -> None:
    result = attempts.enqueue()
    assert ended(worker, result).return_value == [1, result.id]


def test_task_is_not_retried_by_default(worker: MemoryBroker) -> None:
    """Signals report only the final outcome."""
    received_signals: list[tuple[str, list[Any]]] = []

    def on_signal(task_result: Any, **_: Any) -> None:
        received_signals.append((task_result.status, [error.exception_class for error in task_result.errors]))
        raise ArithmeticError("costs no task")

    signals.task_finished.connect(on_signal)
    try:
        failed, retried = ended(worker, add.enqueue("x")), ended(worker, charge.enqueue("mine"))
    finally:
        signals.task_finished.disconnect(on_signal)
    assert (failed.status, failed.attempts, failed.errors[0].exception_class) == ("FAILED", 1, TypeError)
    assert (retried.status, retried.attempts) == ("FAILED", 2)
    assert [error.exception_class for error in retried.errors] == [ConnectionError] * 2
    assert "/tq/" not in retried.errors[0].traceback.replace("/tests/unit/", "")
    assert received_signals == [("FAILED", [TypeError]), ("FAILED", [ConnectionError])]
    assert worker.client.get(retried.id).tags == ("money",)


def test_limit_applies_even_if_the_submitter_omits_it(worker: MemoryBroker) -> None:
    ids = [export.enqueue(tenant).id for tenant in ("acme", "globex")]
    payload = b'{"args": ["acme"], "kwargs": {}}'
    ids.append(worker.client.submit(export.module_path, payload, content_type="application/json").id)
    worker.advance(10)
    assert [worker.client.get(id).state for id in ids] == ["completed", "completed", "pending"]


def test_unserializable_result_fails_the_task(worker: MemoryBroker) -> None:
    result = ended(worker, nothing_for_json.enqueue())
    assert (result.status, result.errors[0].exception_class) == ("FAILED", TypeError)


def test_returned_workflow_is_rejected_with_the_decorator_to_use(worker: MemoryBroker) -> None:
    result = ended(worker, fan_out.enqueue())
    assert result.status == "FAILED"
    assert "`@app.task`" in result.errors[0].traceback


def test_final_state_without_an_exception_has_an_error(broker: MemoryBroker) -> None:
    result = add.enqueue(1)
    broker.client.cancel(result.id)
    result.refresh()
    assert (result.status, result.errors[0].exception_class.__name__) == ("FAILED", "TaskCancelled")


def test_duplicate_unique_task_returns_the_existing_result(broker: MemoryBroker) -> None:
    first = send_receipt.enqueue(1)
    assert send_receipt.enqueue(1).id == first.id != send_receipt.enqueue(2).id


def test_non_django_task_has_no_result(broker: MemoryBroker) -> None:
    ids = [broker.client.submit("other.thing").id, broker.client.submit(f"{__name__}.add", b"no JSON").id, "no id"]
    for id in [*ids, "0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90"]:
        with pytest.raises(TaskResultDoesNotExist):
            task_backends["default"].get_result(id)


def test_raw_submission_needs_only_arguments(worker: MemoryBroker) -> None:
    path = f"{__name__}.add"
    good, bad = (worker.client.submit(path, payload).id for payload in (b'{"args": [1]}', b'{"a": 1}'))
    worker.run_until_done()
    assert add.get_result(good).return_value == 2
    error = worker.client.get(bad).error
    assert error is not None
    assert '{"args": [...], "kwargs": {...}}' in error[1]


def test_enqueue_on_commit_waits_for_the_transaction(broker: MemoryBroker) -> None:
    on_commit = add.using(backend="on_commit")
    with transaction.atomic():
        result = on_commit.enqueue(1)
        with pytest.raises(TaskResultDoesNotExist):
            result.refresh()
    result.refresh()
    assert result.status == TaskResultStatus.READY


def test_enqueue_on_commit_returns_the_existing_duplicate_outside_a_transaction(broker: MemoryBroker) -> None:
    on_commit = send_receipt.using(backend="on_commit")
    assert on_commit.enqueue(1).id == on_commit.enqueue(1).id


def test_settings_are_validated(broker: MemoryBroker) -> None:
    for wrong, reason in [
        ({"broker": "127.0.0.1:1"}, "Did you mean 'brokers'"),
        ({"task": {"timeout": -1}}, "timeout"),
        ({"task": {"queue": "mail"}}, "has no option 'queue'"),
        ({"edition": 2027}, "has no option 'edition'"),
    ]:
        with pytest.raises(ImproperlyConfigured, match=reason):
            TqBackend("wrong", {"OPTIONS": wrong})
    with pytest.raises(TypeError, match="Did you mean 'timeout'"):
        options(time_out=5)
    with pytest.raises(InvalidRequest, match="timeout"):
        options(timeout=-5)
    (error,) = TqBackend("away", {"OPTIONS": {"brokers": "nonsense:port"}}).check()
    assert error.id == "tq.E001"
    assert list(TqBackend("right", TASKS["default"]).check()) == []


@pytest.mark.parametrize("is_in_settings", [True, False])
def test_checks_do_not_open_an_embedded_queue(tmp_path, monkeypatch, is_in_settings):
    address = f"embedded:{tmp_path}/queue"
    if not is_in_settings:
        monkeypatch.setenv("TQ_BROKERS", address)
    backend = TqBackend(tmp_path.name, {"OPTIONS": {"brokers": address} if is_in_settings else {}})
    assert list(backend.check()) == list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("stored", "path"),
    [("this.Error", "tq.TaskFailed"), ("json.decoder.JSONDecodeError",) * 2, ("KeyError", "builtins.KeyError")],
)
def test_another_users_queue_causes_no_import(
    broker: MemoryBroker, monkeypatch: pytest.MonkeyPatch, stored: str, path: str
) -> None:
    monkeypatch.setattr("tq.contrib.django.backend.find_foreign_queue", lambda _address: object())
    with pytest.raises(TaskResultDoesNotExist):
        add.get_result(broker.client.submit("this.task", b"").id)
    result = add.enqueue(1)
    with broker.client.register_worker([add.module_path]) as session:
        (grant,) = session.claim(1)
        session.fail(grant, type(stored, (Exception,), {})())
    assert [error.exception_class_path for error in add.get_result(result.id).errors] == [path]
    assert "this" not in sys.modules
