"""Two pools, two apps and a developer's worker on one cluster: what stays in force, and what ``tq doctor`` notes."""

import json
import sys
from contextlib import nullcontext
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from tests.unit.cli.fake import run
from tq import App, Finished, TaskSpec, limits
from tq.model.named_limits import LimitUse
from tq.testing import memory_broker


@pytest.fixture
def broker():
    with memory_broker(start=datetime(2026, 1, 5, 9, tzinfo=UTC)) as broker:
        yield broker


def build(code: str) -> App:
    """Return an app from words of the form ``TYPE@QUEUE``, which can end with ``+limit`` or ``+cron``.

    The word ``limit`` declares the limit without listing it in a task.
    """
    app = App()
    plan = app.limit("plan", quota="1/30d") if "limit" in code else None
    for word in code.split():
        if "@" in word:
            name, queue, *extras = word.replace("+", "@").split("@")
            task = app.task(name=name, queue=queue, limits=[plan] if "limit" in extras else [])(lambda: None)
            if "cron" in extras:
                app.cron("@yearly", name=name)(task)
    return app


def start(broker, app, queues=""):
    worker = broker.worker(app, queues=queues.split() or app.queues)
    broker.advance(0.05)
    assert worker.is_up
    return worker


def play(broker, *history):
    """Run workers of the form ``CODE: QUEUES``. Each stops immediately, unless its code starts with ``keep``."""
    for line in history:
        code, _, queues = line.partition(":")
        worker = start(broker, build(code), queues)
        if not code.startswith("keep"):
            worker.stop()


def tq(broker, *arguments):
    return run(nullcontext(broker.client), *arguments)


def notes(broker):
    findings = json.loads(tq(broker, "doctor", "--output", "json").stdout)["findings"]
    assert [row for row in findings if row["state"] == "wrong"] == []
    return [row["text"] for row in findings if row["about"] == "declarations"]


GPU = "mail@a render@gpu+limit: gpu"
LIMIT_KEPT = {
    "a pool with more modules stops": ["keep mail@a", GPU],
    "the other pool restarts meanwhile": [GPU, "mail@a", "mail@a sms@a"],
    "a pool with a step's limit stops": ["keep mail@a", "mail@a render@gpu limit: gpu"],
    "a developer lacks it while production is at zero": ["mail@a+limit", "mail@a: dev"],
    "a developer ran production's code first": ["mail@a+limit", "mail@a+limit: dev", "mail@a: dev"],
    "another app serves the queue": ["mail@a+limit", "sms@a"],
    "a deletion is rolled back": ["mail@a+limit", "mail@a", "mail@a+limit"],
}
LIMIT_RETIRED = {
    "a deploy deletes it": ["mail@a+limit", "mail@a"],
    "a deploy deletes its type and queue": ["mail@a render@gpu+limit", "mail@a"],
    "its pool returns without it": ["keep mail@a", GPU, "mail@a render@gpu: gpu"],
    "its pool with the same code is at zero": [GPU, "mail@a render@gpu+limit: a", "mail@a render@gpu: a"],
    "an unrelated pool is at zero": ["mail@a+limit render@gpu: gpu", "mail@a+limit", "mail@a"],
    "a deploy follows a developer's visit": ["mail@a+limit", "mail@a: dev", "mail@a"],
    "each release serves its own queue": ["mail@a+limit: v1", "mail@a: v2"],
    "a developer tried it": ["keep mail@a", "mail@a+limit: dev"],
}


def count_starts(broker):
    """Return how many of two tasks with the limit can start."""
    start(broker, build("probe@probe"))
    broker.client.submit_many(
        [TaskSpec("probe", b"{}", queue="probe", content_type="application/json", limits=[LimitUse("plan")])] * 2
    )
    broker.advance(5)
    return len(broker.client.list(state="completed").tasks)


@pytest.mark.parametrize("situation", LIMIT_KEPT)
def test_limit_stays_in_force(broker, situation):
    play(broker, *LIMIT_KEPT[situation])
    assert (count_starts(broker), notes(broker)) == (1, [])


@pytest.mark.parametrize("situation", LIMIT_RETIRED)
def test_limit_is_retired_and_later_use_is_noted(broker, situation):
    play(broker, *LIMIT_RETIRED[situation])
    assert notes(broker) == []
    assert count_starts(broker) == 2
    [note] = notes(broker)
    assert "tq limits unset plan" in note


def test_operator_lifts_the_limit_of_an_abolished_pool(broker):
    play(broker, "keep mail@a", GPU)
    broker.client.unset_limit("plan")
    assert count_starts(broker) == 2


def test_undeclared_limit_is_noted_until_a_worker_declares_it(broker):
    assert count_starts(broker) == 2
    [note] = notes(broker)
    assert "plan" in note
    play(broker, "mail@a+limit")
    assert notes(broker) == []


@pytest.mark.parametrize(
    ("other", "is_kept"),
    [
        pytest.param("mail@a+cron", False, id="deleted schedule"),
        pytest.param("mail@b+cron", False, id="moved task"),
        pytest.param("mail@a bill@b+cron", False, id="deleted type and queue"),
        pytest.param("bill@a+cron", False, id="renamed module"),
        pytest.param("bill@b+cron", True, id="another app"),
        pytest.param("sms@a bill@b+cron", True, id="another app that shares a queue"),
        pytest.param("mail@a bill@b+cron: b", True, id="a pool with more modules"),
    ],
)
@pytest.mark.parametrize("is_deployed", [False, True])
def test_prune_spares_other_apps(broker, monkeypatch, other, is_kept, is_deployed):
    monkeypatch.setitem(sys.modules, "shop", SimpleNamespace(app=build("mail@a")))
    monkeypatch.setattr(sys, "path", [*sys.path])
    play(broker, other, *["keep mail@a"] * is_deployed)
    result = tq(broker, "cron", "sync", "shop:app", "--prune", "--yes")
    assert result.exit_code == 0, result.output
    assert (len(broker.client.crons()), "tq cron remove bill" in result.stdout) == (is_kept, is_kept)


def build_branch(timeout=10, queue="a", states=None, cron="@yearly", rate="1/s"):
    app = App()
    app.limit("plan", rate=rate)
    app.task(name="charge", queue=queue, timeout=timeout)(lambda: None)
    app.cron(cron, name="nightly")(watched := app.task(name="mail", queue="a")(lambda: None))

    @app.on_finished(watched, name="notify", queue="a", states=states)
    def notify(task: Finished[None]) -> None: ...

    return app


@pytest.mark.parametrize(
    ("change", "name"),
    [
        ({"timeout": 20}, "charge"),
        ({"queue": "dev"}, "charge"),
        ({"states": ["dead"]}, "mail"),
        ({"cron": "@monthly"}, "nightly"),
        ({"rate": "2/s"}, "plan"),
    ],
)
@pytest.mark.parametrize("queues", ["dev", "a"], ids=["developer", "rolling deploy"])
def test_conflict_is_noted_while_both_versions_run(broker, change, name, queues):
    start(broker, build_branch())
    start(broker, build_branch(), "other-pool")
    branch = start(broker, build_branch(**change), queues)
    [note] = notes(broker)
    assert name in note
    branch.stop()
    assert notes(broker) == []


@pytest.mark.parametrize("maximum", ["HOOKS_MAX", "NAMED_LIMITS_MAX", "CRONS_MAX", "MANIFESTS_MAX"])
def test_full_table_is_noted(broker, monkeypatch, maximum):
    start(broker, build_branch())
    monkeypatch.setattr(limits, maximum, 1)
    [note] = notes(broker)
    assert "1 of 1" in note
