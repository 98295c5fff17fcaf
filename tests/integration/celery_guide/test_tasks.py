"""Tasks."""

from typing import Any

import pytest
from celery import chord, group
from celery.exceptions import ChordError, Reject, TimeLimitExceeded, TimeoutError

from tests.integration.celery_guide.conftest import GuideApp

TIMEOUT_S = 30


@pytest.mark.short
def test_task_is_retried_after_worker_loss(page: GuideApp) -> None:
    sent = page.killed_once.delay()
    page.wait_for_log("retry: Retry in 1s")
    assert sent.state in ("RETRY", "SUCCESS")
    assert sent.get(timeout=TIMEOUT_S) == 1


@pytest.mark.short
def test_result_stored_before_worker_loss_is_kept(page: GuideApp) -> None:
    sent = page.done_and_killed.delay()
    page.wait_for_log("succeeded before the worker was lost")
    assert sent.get(timeout=TIMEOUT_S) == "done"
    assert page.wait_for_state(sent.id) in ("completed", None)


@pytest.mark.short
def test_chord_receives_ignored_results(page: GuideApp) -> None:
    parts = [page.resize.s("a"), page.add.s(1, 2), page.resize.s("b")]
    sent = chord(parts)(page.publish.s())
    assert sent.get(timeout=TIMEOUT_S) == ["small a", 3, "small b"]
    assert [part.state for part in sent.parent.results] == ["PENDING", "SUCCESS", "PENDING"]
    with pytest.raises(ChordError, match=r"raised ValueError\('no picture'\)"):
        chord([*parts, page.resize.s("none")])(page.publish.s()).get(timeout=TIMEOUT_S)


@pytest.mark.short
def test_states_of_ignored_forgotten_and_failed_results(page: GuideApp) -> None:
    ignored = [page.resize.delay("a"), page.resize.delay("none")]
    stored = [page.add.delay(1, 2), page.fail.delay("no")]
    assert stored[0].get(timeout=TIMEOUT_S) == 3
    with pytest.raises(ValueError, match="no"):
        stored[1].get(timeout=TIMEOUT_S)
    assert [page.app.AsyncResult(result.id).state for result in ignored + stored] == [
        "PENDING",
        "PENDING",
        "SUCCESS",
        "FAILURE",
    ]
    for result in stored:
        result.forget()
    assert [page.app.AsyncResult(result.id).state for result in stored] == ["PENDING", "PENDING"]
    if page.backend.is_tq:  # Celery's Redis client may still have the result's notification in its buffer.
        with pytest.raises(TimeoutError):
            page.app.AsyncResult(stored[1].id).get(timeout=0.7)


@pytest.mark.short
def test_on_message_receives_progress(page: GuideApp) -> None:
    messages = []
    result = page.progress.delay()
    assert result.get(timeout=TIMEOUT_S, on_message=messages.append) == "done"
    # On Redis, Celery also passes on late messages about the tasks of earlier tests.
    assert [body["status"] for body in messages if body["task_id"] == result.id] == ["PROGRESS", "SUCCESS"]
    messages.clear()
    group(page.progress.s(), page.progress.s())().get(timeout=TIMEOUT_S, on_message=messages.append)
    assert sorted(body["status"] for body in messages) == ["PROGRESS", "PROGRESS", "SUCCESS", "SUCCESS"]


@pytest.mark.short
def test_immediate_retry_result_is_not_overwritten_by_previous_run(page: GuideApp) -> None:
    sent = [page.again.delay(number) for number in range(50 if page.backend.is_tq else 1)]  # Redis loses some
    assert [result.get(timeout=TIMEOUT_S) for result in sent] == list(range(len(sent)))


# ---- examples from the guide ----


def test_the_request(page: GuideApp) -> None:
    sent = page.dump.apply_async((1,), {"y": 2}, headers={"tenant": "acme"})
    request = sent.get(timeout=TIMEOUT_S)
    assert request.pop("hostname") == f"w0@{page.backend.name}"
    assert request == {
        "id": sent.id,
        "args": [1],
        "kwargs": {"y": 2},
        "retries": 0,
        "is_eager": False,
        "called_directly": False,
        "correlation_id": sent.id,
        "root_id": sent.id,
        "parent_id": None,
        "headers": "acme",
    }
    assert page.dump(1)["called_directly"] is True


def test_handlers_of_a_task_and_its_log(page: GuideApp) -> None:
    good, bad = page.divide.delay(4, 2), page.divide.delay(1, 0)
    assert good.get(timeout=TIMEOUT_S) == 2
    with pytest.raises(ZeroDivisionError):
        bad.get(timeout=TIMEOUT_S)
    for line in (
        f"{good.id} begins",
        "dividing 4",
        f"{good.id} succeeded, known as SUCCESS",
        f"{good.id} returned SUCCESS",
        f"{bad.id} failed, known as FAILURE",
        f"{bad.id} returned FAILURE",
    ):
        page.wait_for_log(line)


def test_custom_request_class(page: GuideApp) -> None:
    sent = page.with_own_request.delay()
    with pytest.raises(ValueError, match="no"):
        sent.get(timeout=TIMEOUT_S)
    page.wait_for_log("Failure detected for task")
    assert page.wait_for_state(sent.id) in ("dead", None)


def test_arguments_are_checked_and_hidden(page: GuideApp) -> None:
    with pytest.raises(TypeError):
        page.add.delay(8)
    with pytest.raises(TypeError):
        page.unchecked.delay(8).get(timeout=TIMEOUT_S)
    sent = page.fail.apply_async(("secret",), argsrepr="(<hidden>)")
    with pytest.raises(ValueError, match="secret"):
        sent.get(timeout=TIMEOUT_S)


def test_retries(page: GuideApp) -> None:
    assert page.retried.delay(2).get(timeout=TIMEOUT_S) == 2
    with pytest.raises(KeyError, match="later"):
        page.retried.delay(3).get(timeout=TIMEOUT_S)
    with pytest.raises(page.hopeless.MaxRetriesExceededError):
        page.hopeless.delay().get(timeout=TIMEOUT_S)
    assert page.automatic.delay("key").get(timeout=TIMEOUT_S) == 2
    with pytest.raises(IndexError):
        page.automatic.delay("index").get(timeout=TIMEOUT_S)


def test_exceptions(page: GuideApp) -> None:
    sent = page.http.delay()
    error = sent.get(timeout=TIMEOUT_S, propagate=False)
    assert (type(error).__name__, error.args) == ("HttpError", (404, "not here"))
    assert "in http" in sent.traceback
    with pytest.raises(KeyError, match="expected"):
        page.expected.delay().get(timeout=TIMEOUT_S)


def test_ignore_and_reject(page: GuideApp) -> None:
    assert page.ignores.delay("by hand").get(timeout=TIMEOUT_S) == "by hand"
    assert page.requeues.delay().get(timeout=TIMEOUT_S) == "received two times"
    rejected = page.rejects.delay()
    with pytest.raises(Reject, match="for good"):
        rejected.get(timeout=TIMEOUT_S)
    assert rejected.failed()


def test_started(page: GuideApp) -> None:
    messages: list[Any] = []
    sent = page.tracked.delay()
    assert sent.get(timeout=TIMEOUT_S, on_message=messages.append) == "done"
    messages = [body for body in messages if body["task_id"] == sent.id]  # Redis also passes those of earlier tasks.
    assert [body["status"] for body in messages] == ["STARTED", "SUCCESS"]
    assert messages[0]["result"]["hostname"] == f"w0@{page.backend.name}"


def test_time_limits(page: GuideApp) -> None:
    assert page.soft.delay().get(timeout=TIMEOUT_S) == "cleaned up"
    with pytest.raises(TimeLimitExceeded):
        page.hard.delay().get(timeout=TIMEOUT_S)


def test_a_task_that_waits_for_another(page: GuideApp) -> None:
    assert page.synchronous.delay(2).get(timeout=TIMEOUT_S) == 4
    with pytest.raises(RuntimeError, match=r"Never call result.get\(\) within a task"):
        page.deadlocks.delay(2).get(timeout=TIMEOUT_S)


def test_shared_and_typed_tasks(page: GuideApp) -> None:
    assert page.app.tasks["shared"].delay(5).get(timeout=TIMEOUT_S) == 5
    assert page.typed.delay({"amount": 2}).get(timeout=TIMEOUT_S) == {"amount": 4}
