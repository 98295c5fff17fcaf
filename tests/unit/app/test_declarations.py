"""An app's declarations as its users see them: published options, quotas, deploys and restricted API keys."""

from datetime import UTC, datetime

import anyio
import pytest

from tq import App, Finished, Retry, Snooze, current, group, limits, step
from tq.errors import ConfigError, InvalidRequest, PayloadTooLarge, PermissionDenied
from tq.testing import cluster, memory_broker
from tq.worker.session.declarations import LIMITS_REJECTED_EVENT

JSON = "application/json"


@pytest.fixture
def broker():
    with memory_broker(start=datetime(2026, 1, 5, 9, tzinfo=UTC)) as broker:
        yield broker


def declare(app, **options):
    @app.task(name="bill", **options)
    def bill(tenant: str = "acme") -> str:
        return tenant

    return bill


def published(**options):
    return declare(App(), **{"queue": "billing", "timeout": 20, **options})


def with_quota(key=None, **value):
    app = App()
    limit = app.limit("plan", **value or {"quota": "2/d"})
    return declare(app, limits=[limit.per(key) if key else limit])


def start(broker, task, **options):
    worker = broker.run(task.app, **options)
    broker.advance(0.1)
    return worker


def submit(client, **options):
    return client.get(client.submit("bill", b"{}", content_type=JSON, **options).id)


def new_key(broker, role, *queues):
    return broker.client.create_key(f"key-{len(broker.client.list_keys())}", role, queues=list(queues)).key


def used(broker, key=None):
    (limit,) = broker.client.limits("plan", key=key)
    return limit.keys[0].used if key else limit.used


# ---- Published options ----


def test_submitted_values_precede_declared_ones_which_precede_queue_defaults(broker):
    start(broker, published(retry=Retry(max_attempts=5))).stop()
    broker.client.set_queue("billing", timeout=99, retry=Retry(max_attempts=9), expires_in=50)
    task = submit(broker.client)
    assert (task.queue, task.timeout, task.attempts_max) == ("billing", 20, 5)
    assert task.expires_at - task.created_at == pytest.approx(50)
    task = submit(broker.client, queue="urgent", retry=Retry(max_attempts=2))
    assert (task.queue, task.timeout, task.attempts_max) == ("urgent", 20, 2)


def test_python_marks_only_the_options_that_it_resets(broker):
    bill = published(priority=9)
    start(broker, bill).stop()
    assert bill.options(timeout=5).submit().status().headers == {}
    task = bill.options(queue="default", priority=150).options(timeout=None).submit().status()
    assert (task.queue, task.priority, task.timeout) == ("default", 150, None)


def test_unknown_explicit_option_rejects_only_a_published_type(broker):
    assert submit(broker.client, headers={"tq-explicit": "timeuot"}).queue == "default"
    start(broker, published())
    with pytest.raises(InvalidRequest, match="timeuot"):
        submit(broker.client, headers={"tq-explicit": "timeuot"})


def test_workflow_from_an_older_submitter_gets_the_options(broker):
    start(broker, published())
    broker.use((stub := declare(App())).app)
    assert group([stub.task("a"), stub.task("b").then(stub)]).submit().result(timeout=60) == ["a", "b"]


def test_rerun_keeps_the_options_of_its_task(broker):
    first = submit(broker.client)
    broker.client.cancel(first.id)
    start(broker, published())
    again = broker.client.get(broker.client.run_again(first.id).id)
    assert (again.queue, again.timeout) == ("default", None)


@pytest.mark.parametrize("options", [{}, {"rate_key": "acme"}])
def test_computed_key_is_enforced_and_causes_no_conflict(broker, options):
    bill = published(rate_key=lambda tenant: tenant, rate="1/m")
    start(broker, bill, api_key=new_key(broker, "worker", "billing", "default"))
    ids = [submit(broker.client, idempotency_key=key, **options).id for key in "abc"]
    broker.advance(90)
    assert [broker.client.get(id).state for id in ids] == ["completed", "completed", "pending"]
    assert submit(broker.client, idempotency_key="a", **options).id == ids[0]


def test_oversized_manifest_stops_the_worker(broker, monkeypatch):
    monkeypatch.setattr(limits, "MANIFEST_BYTES_MAX", 10)
    with pytest.raises(PayloadTooLarge):
        start(broker, published())


def test_invalid_declarations_are_rejected():
    app = App()
    once = app.limit("plan", quota="1/d", once=True)

    def embed(texts: list[str]) -> None: ...

    for declaration in (
        lambda: app.limit("a", quota="1/d", once=1),
        lambda: app.limit("b", rate="1/s", once=True),
        lambda: step(limits=[once])(embed),
        lambda: app.batch_task(name="embed", limits=[once])(embed),
    ):
        with pytest.raises(InvalidRequest):
            declaration()
    with pytest.raises(ConfigError):
        app.limit("plan", quota="1/d")


# ---- Restricted API keys ----


def test_key_must_allow_the_resulting_queue(broker):
    start(broker, published())
    allowed, denied = (broker.new_client(api_key=new_key(broker, "scheduler", name)) for name in ("billing", "default"))
    assert submit(allowed).queue == "billing"
    allowed.set_cron("billing", "@daily", "bill")
    assert allowed.get(allowed.run_cron("billing")).queue == "billing"
    with pytest.raises(PermissionDenied):
        submit(denied)
    with pytest.raises(PermissionDenied):
        denied.set_cron("default", "@daily", "bill")
    stub = declare(App(), unique="one")
    with stub.app.use(denied), pytest.raises(PermissionDenied):
        stub.app.signal("paid").send_with_start(stub.task(), None)


def test_only_an_unrestricted_schedule_follows_a_later_manifest(broker):
    broker.new_client(api_key=new_key(broker, "scheduler", "default")).set_cron("default", "@daily", "bill")
    broker.client.set_cron("nightly", "@daily", "bill")
    start(broker, published()).stop()
    runs = [broker.client.get(broker.client.run_cron(name)) for name in ("default", "nightly")]
    assert [(run.queue, run.timeout) for run in runs] == [("default", 20), ("billing", 20)]


def test_restricted_worker_changes_nothing_in_other_queues(broker):
    bill = published()
    bill.app.limit("plan", quota="1/d")
    start(broker, bill).stop()
    for queue in ("staging", "billing"):
        start(
            broker, published(queue=queue, timeout=1), queues=["staging"], api_key=new_key(broker, "worker", "staging")
        )
    tasks = [submit(broker.client, queue=queue) for queue in ("default", "billing", "staging")]
    assert [(task.queue, task.timeout) for task in tasks] == [("billing", 20), ("billing", 20), ("staging", 1)]
    assert broker.client.limits("plan")[0].source == "code"


def test_pool_with_a_key_for_other_queues_does_not_hide_the_published_queue(broker):
    for queue in ("billing", "mail"):
        start(broker, published(), queues=[queue], api_key=new_key(broker, "worker", "default", queue))
    assert submit(broker.client).queue == "billing"


def test_explain_hides_limits_and_queues_that_the_key_may_not_see(broker):
    start(broker, with_quota(quota="1/d"))
    client = broker.new_client(api_key=new_key(broker, "scheduler", "default"))
    _first, second = submit(client), submit(client)
    broker.advance(10)
    assert broker.client.explain(second.id).facts["limit"]["limit"] == "plan"
    assert "'plan'" not in repr(client.explain(second.id))
    client = broker.new_client(api_key=new_key(broker, "scheduler", "shop"))
    unserved = submit(client, queue="shop")
    assert [one.explain(unserved.id).facts.get("declared_queue") for one in (broker.client, client)] == [
        "default",
        None,
    ]


def with_hook(queue):
    bill = declare(App(), queue="shop")
    if queue is not None:

        @bill.app.on_finished(bill, queue=queue, name=queue)
        def hook(task: Finished[str]) -> None: ...

    return bill


@pytest.mark.parametrize("own_hook", [None, "shop.mail"])
def test_restricted_worker_neither_deletes_nor_replaces_a_hidden_hook(broker, own_hook):
    key = new_key(broker, "worker", "shop*")
    start(broker, with_hook(own_hook), api_key=key)
    start(broker, with_hook("billing")).stop()
    with pytest.raises(PermissionDenied):
        start(broker, with_hook("shop.mail"), api_key=key)
    assert [hook.hook for hook in broker.client.hooks() if hook.queue == "shop"] == ["billing"]


# ---- Limits ----


@pytest.mark.parametrize(("once", "has_step", "units"), [(True, False, 1), (False, True, 2), (False, False, 4)])
def test_quota_counts_tasks_or_attempts(broker, once, has_step, units):
    app, errors = App(), [Snooze(1), ConnectionError(), Snooze(1), ConnectionError()]

    @step(name="begin")
    def begin() -> None: ...

    @app.task(name="poll", limits=[app.limit("plan", quota="9/d", once=once)], retry=Retry(max_attempts=2))
    def poll() -> None:
        if has_step:
            begin()
        if errors:
            raise errors.pop(0)

    start(broker, poll)
    handle = poll.submit()
    broker.advance(60)
    assert (handle.status().state, used(broker)) == ("dead", units)
    broker.client.retry(handle.id)
    handle.result(timeout=60)
    assert used(broker) == units + 1


def test_retired_limit_keeps_its_usage_for_a_rollback_until_it_is_unset(broker):
    worker = start(broker, bill := with_quota())
    handles = bill.submit_many([()] * 3)
    new = start(broker, declare(App()))
    broker.advance(10)
    assert handles[2].status().state == "pending"
    worker.stop()
    handles[2].result(timeout=60)
    assert (broker.client.limits("plan")[0].source, used(broker)) == ("retired", 2)
    new.stop()
    worker = start(broker, bill)
    assert not broker.client.limits("plan")[0].is_open
    worker.stop()
    start(broker, declare(App()))
    assert broker.client.unset_limit("plan") is None


def test_unset_without_workers_keeps_the_usage_and_then_frees_the_kind(broker):
    worker = start(broker, bill := with_quota("acme"))
    bill.submit().result(timeout=60)
    worker.stop()
    broker.client.set_limit("plan", quota="9/d")
    assert [broker.client.unset_limit("plan").source for _ in range(3)] == ["code", "retired", "retired"]
    assert used(broker, "acme") == 1
    broker.advance(1)
    start(broker, with_quota("acme", rate="1/d"))
    assert (broker.client.limits("plan")[0].kind, used(broker, "acme")) == ("rate", 0)


@pytest.mark.parametrize(("old_key", "new_key"), [(None, "acme"), ("acme", None)])
def test_backlog_follows_a_deploy_that_adds_or_removes_per(broker, old_key, new_key):
    start(broker, old := with_quota(old_key)).stop()
    queued = old.submit()
    start(broker, with_quota(new_key))
    queued.result(timeout=60)
    assert (used(broker, old_key), used(broker, new_key)) == (0, 1)
    old.submit().result(timeout=60)  # After the deploy, the other form is the caller's choice.
    assert (used(broker, old_key), used(broker, new_key)) == (1, 1)


def test_simulation_lets_a_task_overtake_one_that_a_limit_blocks():
    bill = with_quota(lambda tenant: tenant, rate="1/m")
    with cluster() as simulation:
        simulation.use(bill.app)
        handles = [bill.submit(tenant) for tenant in ("acme", "acme", "globex")]
        simulation.worker(bill.app, concurrency=1)
        assert [handle.result(timeout=600) for handle in handles] == ["acme", "acme", "globex"]


def test_step_declares_a_limit_that_its_app_lacks(broker):
    app, other = App(), App()
    broker.client.set_limit("taken", concurrency=9)

    @step(name="call", limits=[other.limit("taken", rate="1/s"), other.limit("plan", quota="1/d")])
    def call() -> None: ...

    job = app.durable_task(name="job")(lambda: call())  # A step cannot be a task.
    worker = start(broker, job)
    handles = job.submit_many([()] * 2)
    broker.advance(60)
    assert sorted(handle.status().state for handle in handles) == ["completed", "pending"]
    assert [fields["limit"] for event, fields in worker.log_events if event == LIMITS_REJECTED_EVENT] == ["taken"]


@pytest.mark.parametrize("is_named", [True, False])
def test_waiting_parent_frees_the_slot_that_its_child_needs(broker, is_named):
    app = App()
    options = {"limits": [app.limit("slots", concurrency=1)]} if is_named else {"concurrency_key": "acme"}
    child = declare(app, **options)

    @app.durable_task(name="parent", **options)
    async def parent() -> list[str]:
        return [await child.task("a"), await child.task("b")]

    start(broker, parent)
    assert parent.submit().result(timeout=2) == ["a", "b"]


@pytest.mark.parametrize("child_key", [None, "globex"], ids=["no limit", "another key"])
def test_short_wait_keeps_a_slot_that_the_child_does_not_need(broker, child_key):
    app, events = App(), []
    slots = app.limit("slots", concurrency=1)
    child = declare(app, delay=1, limits=[slots.per(child_key)] if child_key else [])

    @app.durable_task(name="parent", limits=[slots.per("acme")])
    async def parent() -> None:
        events.append("read")
        await child.task()
        events.append("write")

    start(broker, parent)
    for handle in parent.submit_many([()] * 2):
        handle.result()
    assert events == ["read", "write"] * 2


@pytest.mark.parametrize("caller", ["task", "step", "batch"])
def test_resume_wakes_the_calls_that_paused_the_limit(broker, caller):
    app, is_rejected = App(), True
    requests = app.limit("requests", rate="100/s")

    def call(items: list[str]) -> None:
        if is_rejected:
            raise Snooze(3600, pause=requests)

    if caller == "step":
        task = app.durable_task(name="call")(lambda items: step(call, name="call", limits=[requests])(items))
    else:
        task = (app.task if caller == "task" else app.batch_task)(name="call", limits=[requests])(call)
    start(broker, task)
    handles = task.submit_many([("a" if caller == "batch" else [],)] * 3)
    broker.advance(60)
    is_rejected = False
    broker.client.resume_limit("requests")
    broker.advance(10)
    assert [(handle.status().state, handle.status().attempt) for handle in handles] == [("completed", 1)] * 3


@pytest.mark.parametrize("holder", ["timeout scope", "outer step", "running step"])
def test_resume_wakes_a_step_that_waits_in_its_worker(broker, holder):
    app, calls = App(runtime="trio"), []
    requests = app.limit("requests", rate="100/s")

    @step(name="call", limits=[requests])
    async def call() -> None:
        calls.append(broker.now)
        if len(calls) == 1:
            raise Snooze(3600, pause=requests)

    @step(name="other")
    async def other() -> None:
        await (call() if holder == "outer step" else anyio.sleep(12))

    @app.durable_task(name="ask")
    async def ask() -> None:
        with anyio.fail_after(100 if holder == "timeout scope" else None):
            async with anyio.create_task_group() as branches:
                for function in {"timeout scope": [call], "outer step": [other], "running step": [call, other]}[holder]:
                    branches.start_soon(function)

    start(broker, ask)
    handle = ask.submit()
    broker.advance(10)
    assert (handle.status().state, len(calls)) == ("running", 1)
    broker.client.resume_limit("requests")
    handle.result(timeout=3)
    assert len(calls) == 2


@pytest.mark.parametrize(("slots", "calls"), [(None, 4), (99, 4), (2, 2)])
def test_queue_counts_the_calls_of_batch_items_even_without_workers(broker, slots, calls):
    app = App()

    @app.batch_task(name="embed", size=16, limits=[app.limit("slots", concurrency=slots)] if slots else [])
    async def embed(texts: list[str]) -> None:
        await anyio.sleep(30)

    start(broker, embed).stop()
    embed.submit_many([("text",)] * 60)
    broker.client.submit("other")
    broker.advance(5)
    (queue,) = broker.client.queues()
    assert (queue.ready_calls or queue.pending_total - queue.blocked) == calls + 1
    start(broker, embed, concurrency=2)
    broker.advance(5)
    (queue,) = broker.client.queues()
    assert (queue.running, queue.running_calls) == (32, 2)


# ---- Hooks ----


@pytest.mark.parametrize("is_group", [False, True])
def test_chained_argument_is_retained_until_the_hook_has_read_it(broker, is_group):
    app, calls = App(), []
    bill = declare(app, result_ttl=1)

    @app.task(name="send")
    def send(names: str | list[str], copies: int = 2) -> None: ...

    @app.on_finished(send, queue="hooks", name="sent", delay=3600)
    def sent(task: Finished[None], names: str | list[str], copies: int) -> None:
        calls.append((names, copies, current().attempt))

    broker.client.set_queue("default", finished_keep=5)
    start(broker, send)
    (group([bill.task()]) if is_group else bill.task()).then(send).submit()
    broker.advance(3700)
    assert calls == [(["acme"] if is_group else "acme", 2, 1)]
    broker.advance(3 * 24 * 3600)
    assert list(broker.client.list_all(queue="default")) == []


# ---- Limits that only a submitter declares ----

SUBMISSIONS = {
    "single": lambda task: [task.submit() for _ in range(3)],
    "batch": lambda task: task.submit_many([()] * 3),
    "group": lambda task: group([task.task() for _ in range(3)]).submit(),
}


def count_completed(broker, task, form="batch"):
    broker.use(task.app)
    SUBMISSIONS[form](task)
    broker.advance(5)
    return len(broker.client.list(state="completed").tasks)


@pytest.mark.parametrize("form", SUBMISSIONS)
def test_submitters_limit_is_enforced_and_follows_its_deploys(broker, form):
    start(broker, declare(App()))
    assert count_completed(broker, with_quota(quota="1/d"), form) == 1
    assert count_completed(broker, with_quota(quota="4/d"), form) == 4


def test_worker_replaces_a_submitters_limit_but_not_the_reverse(broker):
    count_completed(broker, with_quota(rate="9/s"))
    worker = start(broker, with_quota(quota="2/d"))
    assert count_completed(broker, with_quota(quota="9/d")) == 2
    start(broker, declare(App()))
    worker.stop()
    assert count_completed(broker, with_quota(quota="1/d")) == 9, "a retired limit must stay retired"
