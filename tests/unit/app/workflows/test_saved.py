"""A workflow is cancelled, retried and watched as a whole, by its ID or by that of the task that has returned it."""

import pickle
from contextlib import contextmanager
from types import SimpleNamespace
from uuid import uuid4

import pytest
import trio

from tq import (
    After,
    App,
    InvalidState,
    NotFound,
    PermissionDenied,
    QueueFull,
    Retry,
    TaskFailed,
    current,
    group,
    limits,
)
from tq.statemachine.table_scan import scan
from tq.statemachine.workflows import retry_parts
from tq.store.tables import Table
from tq.testing import memory_broker
from tq.verdicts import Stopped

IMAGES = ["a", "b", "c"]
importable_app = App(runtime="trio")


@importable_app.task
def echo(text: str) -> str:
    return text


def images(rig, names=IMAGES, **options):
    return group((rig.step.task(name) for name in names), **options)


# Each shape has its result, and the calls that it makes.
SHAPES = {
    "chain": (lambda rig: rig.step.task("a").then(rig.step.task("b")), "b", "ab"),
    "group": (images, IMAGES, "abc"),
    "chord": (lambda rig: images(rig).then(rig.join), "abc", "abc+"),
    "tolerant chord": (lambda rig: images(rig, failed="skip").then(rig.join), "abc", "abc+"),
    "steps before a group": (lambda rig: images(rig).then(rig.join).then(images(rig, "de")), ["d", "e"], "abc+de"),
    "chains in a group": (
        lambda rig: group(rig.step.task(name).then(rig.step.task(name.upper())) for name in "ab").then(rig.join),
        "AB",
        "aAbB+",
    ),
}


@contextmanager
def shop(build, **plan_options):
    """Yield a rig whose task ``plan`` returns ``build(rig)``. Steps run only once ``finish`` starts their worker."""
    app = App(runtime="asyncio")
    rig = SimpleNamespace(app=app, calls=[], broken=set(), slow=set(), plans=0)

    def step(name: str) -> str:
        rig.calls.append(name)
        if name in rig.slow and current().wait_cancelled(1000):
            raise Stopped
        if name in rig.broken:
            raise ValueError(name)
        return name

    def join(names: list[str]) -> str:
        return "".join(names) * bool(step("+"))

    def plan():
        rig.plans += 1
        return build(rig)

    declare = app.task(queue="steps", retry=Retry(max_attempts=1))
    rig.step, rig.join, rig.plan = declare(step), declare(join), app.task(queue="plan", **plan_options)(plan)
    with memory_broker() as rig.broker, app.use(rig.broker.new_client()):
        rig.broker.worker(app, queues=["plan"])
        yield rig


def start(rig, build, way):
    """Start a workflow, and return the handle that its ID restores."""
    id = (rig.plan.submit() if way == "returned" else build(rig).submit()).id
    rig.broker.advance(1)
    return rig.app.workflow(id)


def finish(rig):
    worker = rig.broker.worker(rig.app, queues=["steps"])
    rig.broker.run_until_done()
    worker.stop()


def count_workflow_rows(rig):
    runtime = rig.broker._runtime
    return len(list(scan(runtime.broker(runtime.leader()).txn, Table.KEYS, b"jw")))


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("way", ["submitted", "returned"])
def test_cancelled_workflow_starts_nothing_and_resumes_in_full(shape, way):
    build, result, calls = SHAPES[shape]
    with shop(build) as rig:
        workflow = start(rig, build, way)
        assert workflow.cancel(wait=60) == "cancelled"
        finish(rig)
        assert (rig.calls, workflow.progress().state) == ([], "cancelled")
        workflow.retry()
        finish(rig)
        assert (workflow.result(), sorted(rig.calls)) == (result, sorted(calls))
        progress = workflow.progress()
        assert (progress.state, progress.members["completed"]) == ("completed", progress.total)

        rig.broker.client.purge_where(state="completed")
        rig.broker.advance(100 * 24 * 3600)
        assert count_workflow_rows(rig) == 0
        with pytest.raises(NotFound):
            rig.app.workflow(workflow.id)


@pytest.mark.parametrize("way", ["submitted", "returned"])
def test_retry_repeats_only_the_failed_part(way):
    build, result, calls = SHAPES["steps before a group"]
    with shop(build) as rig:
        rig.broken = {"b"}
        workflow = start(rig, build, way)
        finish(rig)
        progress = workflow.progress()
        assert (progress.state, progress.total, progress.members["completed"]) == ("dead", len(calls), 2)
        with pytest.raises(TaskFailed):
            workflow.result()
        rig.broken = set()
        workflow.retry()
        finish(rig)
        assert (workflow.result(), sorted(rig.calls)) == (result, sorted(calls + "b"))
        with pytest.raises(InvalidState):
            workflow.retry()


def test_retried_task_is_cancelled_with_its_workflow():
    build, _result, _calls = SHAPES["chord"]
    with shop(build) as rig:
        rig.broken = {"b"}
        handle = rig.plan.submit()
        finish(rig)
        rig.broken, rig.calls = set(), []
        rig.broker.client.retry(handle.id)
        rig.broker.advance(1)
        assert handle.cancel(wait=60) == "cancelled"
        finish(rig)
        assert rig.calls == []


@pytest.mark.parametrize("failed", ["skip", "keep"])
@pytest.mark.parametrize("follower", ["call", "group"])
def test_prepared_step_runs_after_a_tolerated_failure(failed, follower):
    with shop(None) as rig:
        rig.broken = {"b"}
        last = rig.step.task("z") if follower == "call" else images(rig, "z")
        handle = images(rig, failed=failed).then(last).submit()
        finish(rig)
        assert handle.result() == ("z" if follower == "call" else ["z"])


@pytest.mark.parametrize("is_restored", [False, True])
def test_retry_restores_the_error_handler(is_restored):
    with shop(None) as rig:
        handle = rig.step.task("a").then(rig.step.task("b")).on_failure(rig.step, "alert").submit()
        handle = rig.app.workflow(handle.id) if is_restored else handle
        handle.cancel(wait=60)
        handle.retry()
        rig.broken = {"b"}
        finish(rig)
        assert rig.calls == ["a", "b", "alert"]
        handle.retry()
        finish(rig)
        assert rig.calls == ["a", "b", "alert", "b", "alert"]


def test_retried_task_waits_for_its_order_key():
    with shop(lambda rig: rig.step.task(f"import {rig.plans}").then(rig.step.task(f"publish {rig.plans}"))) as rig:
        plan = rig.plan.options(order_key="shop")
        rig.broken = {"import 1"}
        first = plan.submit()
        finish(rig)
        rig.broken, rig.calls = set(), []
        plan.submit()
        rig.broker.advance(1)
        with pytest.raises(InvalidState, match="--out-of-order"):
            rig.app.workflow(first.id).retry()
        rig.app.workflow(first.id).retry(out_of_order=True)
        finish(rig)
        assert rig.calls == ["import 2", "publish 2", "import 1", "publish 1"]


@pytest.mark.parametrize("way", ["submitted", "returned"])
def test_task_of_another_caller_is_spared(way):
    def build(rig):
        return group([rig.step.options(idempotency_key="logo").task("logo"), rig.step.task("a")]).then(rig.join)

    with shop(build) as rig:
        logo = rig.step.options(idempotency_key="logo").submit("logo")
        start(rig, build, way).cancel()
        finish(rig)
        assert (logo.result(), rig.calls) == ("logo", ["logo"])


@pytest.mark.parametrize("way", ["submitted", "returned"])
def test_workflow_of_many_slices_is_cancelled_and_retried(way, monkeypatch):
    monkeypatch.setattr(limits, "BATCH_TASKS_MAX", 4)
    monkeypatch.setattr(limits, "DEPENDENTS_SLICE", 2 * limits.GROUP_WORK_COST)
    monkeypatch.setattr(retry_parts, "SLICE_PARTS", 2)
    names = [str(number) for number in range(11)]

    def build(rig):
        workflow = images(rig, names).then(rig.join)
        for name in "uvwxyz":
            workflow = workflow.then(rig.step.task(name))
        return workflow

    with shop(build) as rig:
        workflow = start(rig, build, way)
        workflow.cancel()
        rig.broker.advance(1)
        finish(rig)
        assert rig.calls == []
        workflow.retry()
        finish(rig)
        assert (sorted(rig.calls[:11]), rig.calls[11:]) == (sorted(names), list("+uvwxyz"))


@pytest.mark.parametrize("way", ["submitted", "returned"])
def test_retry_right_after_a_cancellation_waits_for_running_members(way):
    build, result, _calls = SHAPES["tolerant chord"]
    with shop(build) as rig:
        rig.slow = {"b"}
        rig.broker.worker(rig.app, queues=["steps"])
        workflow = start(rig, build, way)
        rig.slow = set()
        workflow.cancel()
        workflow.retry()
        assert workflow.result(timeout=600) == result


def test_retry_right_after_a_large_cancellation_returns(monkeypatch):
    monkeypatch.setattr(limits, "DEPENDENTS_SLICE", 2 * limits.GROUP_WORK_COST)

    def build(rig):
        return rig.step.task("first").then(images(rig, "abcdefgh")).then(rig.join).then(rig.step.task("last"))

    with shop(build) as rig:
        workflow = start(rig, build, "submitted")
        workflow.cancel()
        workflow.retry()
        finish(rig)
        assert workflow.result() == "last"


def test_retry_fails_if_a_step_does_not_stop():
    with shop(None) as rig:

        @rig.app.task(queue="stubborn", runtime="trio")
        async def stubborn() -> None:
            with trio.CancelScope(shield=True):
                await trio.sleep(300)

        rig.broker.worker(rig.app, queues=["stubborn"])
        handle = stubborn.task().then(rig.step.task("a")).submit()
        rig.broker.advance(1)
        handle.cancel(grace=1000)
        for each in (handle, rig.app.workflow(handle.id)):
            with pytest.raises(InvalidState):
                each.retry()
        rig.broker.advance(300)


def test_delayed_retry_leaves_the_order_key_free_until_it_is_due():
    with shop(lambda rig: rig.step.task(f"import {rig.plans}").then(rig.step.task("publish"))) as rig:
        plan = rig.plan.options(order_key="shop")
        rig.broken = {"import 1"}
        first = plan.submit()
        finish(rig)
        rig.broken, rig.calls = set(), []
        first.retry(delay=60)
        first.cancel()
        first.retry(delay=3600)
        rig.broker.worker(rig.app, queues=["steps"])
        assert plan.submit().result(timeout=60) == "publish"
        rig.broker.advance(3500)
        assert rig.calls == ["import 2", "publish"]
        assert first.result(timeout=200) == "publish"


@pytest.mark.parametrize("retried", [0, 1])
@pytest.mark.parametrize("follower", ["call", "group"])
def test_step_that_two_cancelled_parents_share_restarts_with_either(retried, follower):
    with shop(None) as rig:

        @rig.app.durable_task(queue="parents")
        def parent():
            last = rig.step.task("b") if follower == "call" else images(rig, "b")
            return rig.step.options(unique="logo").task("logo").then(last).result()

        rig.broker.worker(rig.app, queues=["parents"])
        parents = [parent.submit(), parent.submit()]
        for handle in parents:
            rig.broker.advance(20)
            handle.cancel()
        parents[retried].retry()
        finish(rig)
        assert (parents[retried].status().state, rig.calls) == ("completed", ["logo", "b"])


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize(("broken", "repeated"), [("+", "+"), ("+a", "a+")])
def test_retry_after_a_failed_last_step_leaves_a_withdrawn_member_cancelled(broken, repeated, is_nested):
    withdrawn = str(uuid4())

    def build(rig):
        members = [rig.step.task("a"), rig.step.options(id=withdrawn).task("b"), rig.step.task("c")]
        members = [group(members, failed="skip")] if is_nested else members
        return group(members, failed="skip").then(rig.step.task("+"))

    with shop(build) as rig:
        rig.broken.update(broken)
        handle = rig.plan.submit()
        rig.broker.advance(1)
        rig.app.handle(withdrawn).cancel()
        finish(rig)
        rig.broken.clear()
        handle.retry()
        finish(rig)
        assert (handle.status().state, "".join(rig.calls)) == ("completed", "ac+" + repeated)


RETURNED_BY_MEMBER = {
    "call": lambda first, rig: first,
    "chain": lambda first, rig: first.then(rig.step.task("c")),
    "group": lambda first, rig: group([first]),
    "chord": lambda first, rig: group([first]).then(rig.step.task("c")),
}


@pytest.mark.parametrize("shape", RETURNED_BY_MEMBER)
@pytest.mark.parametrize("depth", [0, 1])
@pytest.mark.parametrize("ending", ["cancelled step", "cancelled workflow", "failed step", "deadline"])
def test_retry_after_a_failed_last_step_reruns_a_members_workflow_only_if_it_failed(shape, depth, ending):
    first, member = str(uuid4()), str(uuid4())
    limit = {"deadline": 60} if ending == "deadline" else {}

    def build(rig):
        return group([rig.step.task("a"), expand.options(id=member, **limit).task(depth)], failed="skip").then(
            rig.step.task("+")
        )

    with shop(build) as rig:

        @rig.app.task(name="expand", queue="members")
        def expand(levels: int):
            call = rig.step.options(id=first).task("b")
            return expand.task(levels - 1) if levels else RETURNED_BY_MEMBER[shape](call, rig)

        rig.broker.worker(rig.app, queues=["members"])
        rig.broken.update("b+")
        handle = rig.plan.submit()
        rig.broker.advance(1)
        if ending == "cancelled step":
            rig.app.handle(first).cancel()
        elif ending == "cancelled workflow":
            rig.app.workflow(member).cancel()
        rig.broker.advance(100)
        finish(rig)
        rig.broken.clear()
        rig.calls.clear()
        handle.retry()
        finish(rig)
        assert (handle.status().state, "b" in rig.calls) == ("completed", "cancelled" not in ending)


@pytest.mark.parametrize("limit", ["deadline", "expires_in"])
def test_workflow_whose_last_step_is_out_of_time_resumes_after_the_retry_of_its_withdrawn_member(limit):
    cancelled = str(uuid4())

    def build(rig):
        members = [rig.step.task("a"), rig.step.options(id=cancelled).task("b")]
        return group(members).then(rig.join.options(**{limit: 60}))

    with shop(build) as rig:
        handle = rig.plan.submit()
        rig.broker.advance(1)
        rig.app.handle(cancelled).cancel()
        rig.broker.advance(100)
        finish(rig)
        with pytest.raises(InvalidState):
            handle.retry()
        rig.app.handle(cancelled).retry()
        handle.retry()
        finish(rig)
        assert handle.result() == "ab"


@pytest.mark.parametrize(("ending", "state"), [("expires_in", "expired"), ("deadline", "dead"), ("task", "cancelled")])
def test_retry_after_an_interrupted_last_step_leaves_a_withdrawn_member_cancelled(ending, state):
    limit = {} if state == "cancelled" else {ending: 60}
    withdrawn, last = str(uuid4()), str(uuid4())

    def build(rig):
        members = [rig.step.task("a"), rig.step.options(id=withdrawn).task("b")]
        return group(members, failed="skip").then(report.options(id=last).task())

    with shop(build) as rig:

        @rig.app.task(name="report", queue="last", runtime="trio", **limit)
        async def report() -> str:
            await trio.sleep(30)
            return "report"

        handle = rig.plan.submit()
        rig.broker.advance(1)
        rig.app.handle(withdrawn).cancel()
        rig.broker.worker(rig.app, queues=["steps"])
        rig.broker.advance(100 if limit else 1)
        rig.broker.worker(rig.app, queues=["last"])
        rig.broker.advance(1)
        if not limit:
            handle.cancel()
        rig.broker.run_until_done()
        assert rig.app.handle(last).status().state == state
        handle.retry()
        assert (handle.result(), rig.calls) == ("report", ["a"])


@pytest.mark.parametrize("is_durable", [False, True])
def test_returned_workflow_waits_for_the_unique_key_of_a_stopping_step(is_durable):
    app, published = App(runtime="asyncio"), []

    @app.task(unique="intro", runtime="trio")
    async def intro() -> None:
        try:
            await trio.sleep(20)
        finally:
            with trio.CancelScope(shield=True):
                await trio.sleep(2)

    @app.task
    def publish(upload: str) -> None:
        published.append(upload)

    @(app.durable_task if is_durable else app.task)(retry=Retry(max_attempts=1))
    def process(upload: str):
        return intro.task().then(group([publish.task(upload)]))

    with memory_broker() as broker:
        broker.run(app)
        old = process.submit("old")
        broker.advance(5)
        old.cancel()
        process.submit("new").result()
        assert published == ["new"]


def test_task_that_only_follows_a_member_does_not_keep_it_running():
    with shop(SHAPES["chord"][0]) as rig:
        handle = rig.plan.submit()
        rig.broker.advance(1)
        member = rig.broker.client.list(type=rig.step.name).tasks[0]
        rig.step.options(depends_on=[After(member.id, "done")]).submit("cleanup")
        handle.cancel()
        finish(rig)
        assert rig.calls == ["cleanup"]


def test_failed_submission_of_a_group_spares_a_shared_member(monkeypatch):
    monkeypatch.setattr(limits, "BATCH_TASKS_MAX", 2)
    with shop(None) as rig:
        keyed = rig.step.options(idempotency_key="logo")
        keyed.submit("logo")
        rig.broker.client.set_queue("steps", max_length=2)
        with pytest.raises(QueueFull):
            group([keyed.task("logo"), *map(rig.step.task, IMAGES)]).submit()
        finish(rig)
        assert rig.calls == ["logo"]


def test_ids_that_identify_no_workflow_are_rejected():
    with shop(None) as rig:
        handle = images(rig).then(rig.join).submit()
        member = rig.broker.client.list(type=rig.step.name).tasks[0]
        unrecorded = rig.step.options(depends_on=[handle.id]).submit("z")
        with pytest.raises(NotFound):
            rig.app.workflow(str(uuid4()))
        for id in (handle.steps[0].id, member.id, unrecorded.id):
            with pytest.raises(InvalidState):
                rig.app.workflow(id)
        assert rig.broker.client.workflow(member.id, enclosing=True).id == handle.id


@pytest.mark.parametrize("call", ["workflow", "cancel_workflow", "retry_workflow"])
def test_key_without_the_queue_of_a_step_gains_no_access(call):
    with shop(None) as rig:
        handle = rig.step.options(queue="secret").task("a").then(rig.step.task("b")).submit()
        key = rig.broker.client.create_key("app", "operator", queues=["steps"]).key
        with pytest.raises(PermissionDenied):
            getattr(rig.broker.new_client(api_key=key), call)(handle.id)
        assert [rig.broker.client.get(step.id).state for step in handle.steps] == ["pending", "waiting"]


def test_restored_handle_can_be_used_in_a_coroutine():
    build, _result, calls = SHAPES["chord"]
    with shop(build) as rig:

        @rig.app.task(queue="plan")
        async def stop(id: str) -> list:
            workflow = await rig.app.aworkflow(id)
            return [(await workflow.aprogress()).total, await workflow.acancel(wait=60)]

        rig.broker.worker(rig.app, queues=["plan"])
        workflow = start(rig, build, "submitted")
        assert stop.submit(workflow.id).result(timeout=60) == [len(calls), "cancelled"]


def test_unpickled_handle_still_cancels_every_step():
    with memory_broker() as broker:
        broker.use(importable_app)
        handle = echo.task("a").then(echo).submit()
        pickle.loads(pickle.dumps(importable_app.workflow(handle.id))).cancel()
        assert {task.state for task in broker.client.list_all()} == {"cancelled"}
