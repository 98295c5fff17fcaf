"""Explanations lead to the root cause, and problems are ranked by their effect."""

import pytest
import trio

from tests.unit.broker.authn.guarded import ADMIN
from tq import App, Fatal, Finished, JsonCodec, Middleware, Snooze, WaitTimeout, group, step
from tq.diagnosis.inspection import list_problems
from tq.testing import memory_broker
from tq.util.redact import mask_secrets
from tq.web.overview import Overview
from tq.web.ui.health_summary import compute_metrics


def find_problems(client):
    return list_problems(client.cluster_status(), client.queues(), client.workers(), limits=client.limits())


def test_wait_is_followed_through_children_and_groups():
    app = App()

    @app.task(queue="gpu")
    def embed(n: int) -> None: ...

    @app.durable_task
    def index() -> None:
        group(embed.task(n) for n in range(2)).result()

    @app.durable_task
    def process() -> None:
        index.submit().result()

    with memory_broker() as broker:
        broker.run(app, queues=["default"])
        handle = process.submit()
        with pytest.raises(WaitTimeout, match="gpu"):
            handle.result(timeout=60)
        child, members, root_cause = [cause.facts for cause in handle.explain().causes]
    assert (child["type"], members["members"]["total"]) == (index.name, 2)
    assert (root_cause["queue"], root_cause["has_worker"]) == ("gpu", False)


@pytest.mark.roles(app="operator", reason="retries a task")
def test_completed_task_leads_to_its_failed_hook_until_that_completes():
    app, errors = App(), [Fatal("HTTP 500")]

    @app.task
    def process() -> None: ...

    @app.on_finished(process, queue="default")
    def notify(task: Finished[None]) -> None:
        if errors:
            raise errors.pop()

    with memory_broker() as broker:
        broker.run(app)
        handle = process.submit()
        broker.advance(5)
        (hook,) = handle.explain().causes
        assert "HTTP 500" in hook.why
        app.client.retry(hook.facts["id"])
        broker.advance(5)
        assert handle.explain().causes == []
        assert handle.explain().facts["hooks"] == [[hook.facts["id"], hook.facts["type"], "completed"]]


def test_wait_for_a_slot_leads_to_the_task_that_holds_it():
    app = App(runtime="trio")
    slots = app.limit("slots", concurrency=1)

    @app.task(limits=[slots.per(lambda tenant: tenant)])
    async def hang(tenant: str) -> None:
        await trio.sleep_forever()

    with memory_broker() as broker:
        broker.run(app)
        _other, holder, blocked = [hang.submit(tenant) for tenant in ("a", "b", "b")]
        broker.advance(5)
        assert [cause.facts["id"] for cause in blocked.explain().causes] == [holder.id]


@pytest.mark.parametrize(
    ("cause", "expected"),
    [
        (OSError("not\nready"), "OSError: not ready"),
        (OSError("429 for 'https://me:pw@api/v1?key=abc&n=2'"), "OSError: 429 for 'https://…@api/v1?key=…&n=…'"),
        (OSError("url: /v1?key=abc (timeout)"), "OSError: url: /v1?key=… (timeout)"),
        (OSError(ADMIN.text), f"OSError: {mask_secrets(ADMIN.text)}"),
        (None, None),
    ],
)
def test_snoozed_task_reports_the_cause_until_it_completes(cause, expected):
    app, causes = App(), [cause]

    @app.task
    def poll() -> None:
        if causes:
            try:
                raise KeyError("private")
            except KeyError:
                raise Snooze(60) from causes.pop()

    with memory_broker() as broker:
        broker.run(app)
        handle = poll.submit()
        broker.advance(5)
        assert handle.explain().facts.get("snooze_error") == expected
        handle.result()
        assert "snooze_error" not in handle.explain().facts


@pytest.mark.parametrize("caller", ["task", "step", "batch", "item", "middleware"])
def test_custom_codec_withholds_the_message_behind_a_snooze(caller):
    class Custom(JsonCodec): ...

    class Postpone(Middleware):
        def before(self, ctx):
            raise snooze

    app = App(codec=Custom(), worker_middleware=[Postpone()] if caller == "middleware" else [])
    requests = app.limit("requests", rate="100/s")
    snooze = Snooze(60, pause=requests)
    snooze.__cause__ = OSError("private")

    def call(value):
        if caller == "item":
            return [snooze]
        raise snooze

    def run_step(value):
        step(name="call", limits=[requests])(call)(value)

    if caller in ("batch", "item"):
        task = app.batch_task(size=1, wait=0)(call)
    else:
        task = app.durable_task(run_step) if caller == "step" else app.task(call)
    with memory_broker() as broker:
        broker.run(app)
        handle = task.submit(1)
        broker.advance(5)
        assert handle.explain().facts["snooze_error"] == "OSError"
        assert "private" not in repr([handle.explain(), app.client.limits()])


@pytest.mark.parametrize("caller", ["task", "step"])
@pytest.mark.no_keys(reason="a restricted key does not see the error that paused a limit")
def test_limit_is_urgent_while_it_keeps_pausing(caller):
    app, has_credit = App(), False
    requests = app.limit("requests", rate="100/s")

    def call() -> None:
        if not has_credit:
            raise Snooze(10, pause=requests) from RuntimeError("no credit")

    def run_step() -> None:
        step(name="call", limits=[requests])(call)()

    task = app.task(limits=[requests])(call) if caller == "task" else app.durable_task(run_step)
    with memory_broker() as broker:
        broker.run(app)
        first = task.submit()
        broker.advance(1)
        second = task.submit()
        broker.advance(5)
        for handle in (first, second):
            assert "no credit" in handle.explain().why
        assert find_problems(app.client) == []
        broker.advance(420)
        problem = find_problems(app.client)[0]
        assert (problem.code, problem.urgency, problem.about) == ("rejected", "now", "requests")
        assert "no credit" in problem.text
        has_credit = True
        first.result()
        assert find_problems(app.client) == []


@pytest.mark.parametrize(("is_keyed", "codes"), [(True, []), (False, ["limited"])])
def test_only_a_shared_quota_is_a_problem(is_keyed, codes):
    app = App()
    quota = app.limit("daily", quota="1/d")

    @app.task(limits=[quota.per("acme") if is_keyed else quota])
    def process() -> None: ...

    with memory_broker() as broker:
        broker.run(app)
        for _ in range(3):
            process.submit()
        broker.advance(400)
        client = app.client
        assert client.queues()[0].blocked == 2
        assert [problem.code for problem in find_problems(client)] == codes
        metrics = compute_metrics(Overview(client.cluster_status(), client.queues(), client.workers(), None))
        assert bool(metrics.oldest_queue) is not is_keyed
