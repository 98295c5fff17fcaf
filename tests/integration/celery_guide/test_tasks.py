from __future__ import annotations

from typing import Any

import pytest
from celery import chord, group
from celery.exceptions import ChordError, Reject, TimeLimitExceeded, TimeoutError

from tests.integration.celery_guide.conftest import GuideApp

T = 30


@pytest.mark.short
def test_a_lost_worker_is_a_retry(page: GuideApp) -> None:
    sent = page.killed_once.delay()
    page.wait_for_log("retry: Retry in 1s")
    assert sent.state in ("RETRY", "SUCCESS")
    assert sent.get(timeout=T) == 1


@pytest.mark.short
def test_what_was_done_before_its_process_died_is_done(page: GuideApp) -> None:
    sent = page.done_and_killed.delay()
    page.wait_for_log("succeeded before the worker was lost")
    assert sent.get(timeout=T) == "done"
    assert page.wait_for_state(sent.id) in ("completed", None)


@pytest.mark.short
def test_a_chord_gets_results_that_are_ignored(page: GuideApp) -> None:
    parts = [page.resize.s("a"), page.add.s(1, 2), page.resize.s("b")]
    sent = chord(parts)(page.publish.s())
    assert sent.get(timeout=T) == ["small a", 3, "small b"]
    assert [part.state for part in sent.parent.results] == ["PENDING", "SUCCESS", "PENDING"]
    with pytest.raises(ChordError, match=r"raised ValueError\('no picture'\)"):
        chord([*parts, page.resize.s("none")])(page.publish.s()).get(timeout=T)


@pytest.mark.short
def test_states_of_what_is_ignored_forgotten_or_failed(page: GuideApp) -> None:
    ignored = [page.resize.delay("a"), page.resize.delay("none")]
    kept = [page.add.delay(1, 2), page.fail.delay("no")]
    assert kept[0].get(timeout=T) == 3
    with pytest.raises(ValueError, match="no"):
        kept[1].get(timeout=T)
    assert [page.app.AsyncResult(result.id).state for result in ignored + kept] == [
        "PENDING",
        "PENDING",
        "SUCCESS",
        "FAILURE",
    ]
    for result in kept:
        result.forget()
    assert [page.app.AsyncResult(result.id).state for result in kept] == ["PENDING", "PENDING"]
    with pytest.raises(TimeoutError):
        page.app.AsyncResult(kept[1].id).get(timeout=0.7)


@pytest.mark.short
def test_progress_is_heard_while_one_waits(page: GuideApp) -> None:
    heard: list[str] = []
    assert page.progress.delay().get(timeout=T, on_message=lambda body: heard.append(body["status"])) == "done"
    assert heard == ["PROGRESS", "SUCCESS"]
    heard.clear()
    group(page.progress.s(), page.progress.s())().get(timeout=T, on_message=lambda body: heard.append(body["status"]))
    assert sorted(heard) == ["PROGRESS", "PROGRESS", "SUCCESS", "SUCCESS"]


@pytest.mark.short
def test_a_retry_that_begins_at_once_is_not_hidden_by_the_run_before(page: GuideApp) -> None:
    sent = [page.again.delay(number) for number in range(50 if page.backend.is_tq else 1)]  # Redis loses some
    assert [result.get(timeout=T) for result in sent] == list(range(len(sent)))


# ---- of the page itself ------------------------------------------------------------------------------------


def test_the_request(page: GuideApp) -> None:
    sent = page.dump.apply_async((1,), {"y": 2}, headers={"tenant": "acme"})
    request = sent.get(timeout=T)
    assert request.pop("hostname") == f"w0@{page.backend.name}"
    assert request == {
        "id": sent.id, "args": [1], "kwargs": {"y": 2}, "retries": 0, "is_eager": False, "called_directly": False,
        "correlation_id": sent.id, "root_id": sent.id, "parent_id": None, "headers": "acme",
    }  # fmt: skip
    assert page.dump(1)["called_directly"] is True


def test_handlers_of_a_task_and_its_log(page: GuideApp) -> None:
    good, bad = page.divide.delay(4, 2), page.divide.delay(1, 0)
    assert good.get(timeout=T) == 2
    with pytest.raises(ZeroDivisionError):
        bad.get(timeout=T)
    for line in (
        f"{good.id} begins", "dividing 4", f"{good.id} succeeded, known as SUCCESS", f"{good.id} returned SUCCESS",
        f"{bad.id} failed, known as FAILURE", f"{bad.id} returned FAILURE",
    ):  # fmt: skip
        page.wait_for_log(line)


def test_a_request_of_ones_own(page: GuideApp) -> None:
    sent = page.with_own_request.delay()
    with pytest.raises(ValueError, match="no"):
        sent.get(timeout=T)
    page.wait_for_log("Failure detected for task")
    assert page.wait_for_state(sent.id) in ("dead", None)


def test_arguments_are_checked_and_hidden(page: GuideApp) -> None:
    with pytest.raises(TypeError):
        page.add.delay(8)
    with pytest.raises(TypeError):
        page.unchecked.delay(8).get(timeout=T)
    sent = page.fail.apply_async(("secret",), argsrepr="(<hidden>)")
    with pytest.raises(ValueError, match="secret"):
        sent.get(timeout=T)


def test_retries(page: GuideApp) -> None:
    assert page.retried.delay(2).get(timeout=T) == 2
    with pytest.raises(KeyError, match="later"):
        page.retried.delay(3).get(timeout=T)
    with pytest.raises(page.hopeless.MaxRetriesExceededError):
        page.hopeless.delay().get(timeout=T)
    assert page.automatic.delay("key").get(timeout=T) == 2
    with pytest.raises(IndexError):
        page.automatic.delay("index").get(timeout=T)


def test_exceptions(page: GuideApp) -> None:
    sent = page.http.delay()
    error = sent.get(timeout=T, propagate=False)
    assert (type(error).__name__, error.args) == ("HttpError", (404, "not here"))
    assert "in http" in sent.traceback
    with pytest.raises(KeyError, match="expected"):
        page.expected.delay().get(timeout=T)


def test_ignore_and_reject(page: GuideApp) -> None:
    assert page.ignores.delay("by hand").get(timeout=T) == "by hand"
    assert page.requeues.delay().get(timeout=T) == "received two times"
    rejected = page.rejects.delay()
    with pytest.raises(Reject, match="for good"):
        rejected.get(timeout=T)
    assert rejected.failed()


def test_started(page: GuideApp) -> None:
    heard: list[Any] = []
    sent = page.tracked.delay()
    assert sent.get(timeout=T, on_message=heard.append) == "done"
    assert [body["status"] for body in heard] == ["STARTED", "SUCCESS"]
    assert heard[0]["result"]["hostname"] == f"w0@{page.backend.name}"


def test_time_limits(page: GuideApp) -> None:
    assert page.soft.delay().get(timeout=T) == "cleaned up"
    with pytest.raises(TimeLimitExceeded):
        page.hard.delay().get(timeout=T)


def test_a_task_that_waits_for_another(page: GuideApp) -> None:
    assert page.synchronous.delay(2).get(timeout=T) == 4
    with pytest.raises(RuntimeError, match=r"Never call result.get\(\) within a task"):
        page.deadlocks.delay(2).get(timeout=T)


def test_shared_and_typed_tasks(page: GuideApp) -> None:
    assert page.app.tasks["shared"].delay(5).get(timeout=T) == 5
    assert page.typed.delay({"amount": 2}).get(timeout=T) == {"amount": 4}
