"""``wait_for_cleanup``, and the correct programs that each of its rules could harm."""

import asyncio

import pytest

from tq import (
    App,
    Fatal,
    InvalidRequest,
    InvalidState,
    Retry,
    TaskFailed,
    WaitTimeout,
    as_completed,
    first,
    group,
    sleep,
    step,
)
from tq.diagnosis.tasks import suggest_for_cleanup
from tq.testing import memory_broker
from tq.worker.attempts.warnings import CLEANUP_HINTS, OLD_HISTORY_EVENT, UNDO_AFTER_EVENT

DAY = 24 * 3600


class Cloud:
    def __init__(self, broker, **undo_options):
        self.broker, self.app, self.events = broker, App(runtime="asyncio"), []
        self.seen = []

        @self.app.task(name="delete", **undo_options)
        async def delete(name: str) -> None:
            self.seen.append(await asyncio.to_thread(self.create.result))
            await asyncio.sleep(3)
            if name == "broken":
                raise Fatal("no")
            self.events.append(f"-{name}")

        @step(name="create", undo=delete)
        async def create(name: str) -> str:
            self.events.append(f"+{name}")
            return name.upper()

        @self.app.task(name="note")
        async def note(name: str) -> None:
            self.events.append(name)

        self.create, self.delete, self.note = create, delete, note

    def saga(self, **options):
        return lambda body: self.app.durable_task(name=body.__name__, **{"wait_for_cleanup": True, **options})(body)

    def sleeper(self, *names, **options):
        async def sleeper() -> None:
            for name in names:
                await self.create(name)
            await sleep(DAY)

        return self.saga(**options)(sleeper)

    def start(self, task):
        self.broker.run(self.app)
        handle = task.submit()
        self.broker.advance(10)
        return handle

    def then_next(self):
        self.note.options(order_key="k").submit("next").result(timeout=600)
        return " ".join(self.events)


@pytest.fixture
def broker():
    with memory_broker() as broker:
        yield broker


@pytest.fixture
def cloud(broker):
    return Cloud(broker)


@pytest.mark.parametrize("keys", [{}, {"order_key": "k"}, {"unique": "k"}, {"concurrency_key": "k"}])
def test_compensation_may_have_the_keys_of_its_task(broker, keys):
    cloud = Cloud(broker, **keys)
    handle = cloud.start(cloud.sleeper("a", "b", order_key="k", unique="k", concurrency_key="k"))
    assert [handle.cancel(), handle.cancel()] == ["cancelling"] * 2
    assert handle.status().reason == "cleanup"
    assert cloud.then_next() == "+a +b -b -a next"
    assert cloud.seen == ["B", "A"]
    cloud.broker.client.purge(handle.id)


@pytest.mark.parametrize("how", ["single", "group", "chain", "fan-out", "stages", "first"])
def test_child_is_cleaned_up_first_under_the_parents_key(broker, how):
    cloud = Cloud(broker, order_key="k")
    child = cloud.sleeper("child")

    @cloud.app.task(name="after")
    async def after(_result: None) -> None: ...

    @cloud.saga(order_key="k")
    async def parent() -> None:
        await cloud.create("parent")
        if how == "first":
            await first(child.task(), 60)
            raise Fatal("late")
        stage = group([cloud.note.task("never")])
        call = {
            "single": child.task(),
            "group": group([child.task()]),
            "chain": child.task().then(after),
            "fan-out": child.task().then(stage),
            "stages": group([child.task()]).then(stage).then(stage),
        }[how]
        await call.aresult(timeout=60)

    cloud.start(parent)
    assert cloud.then_next() == "+parent +child -child -parent next"


def test_submitted_and_shared_children_keep_running(cloud):
    child = cloud.sleeper()

    @cloud.saga(order_key="k")
    async def parent() -> None:
        await cloud.create("a")
        await cloud.note.options(order_key="k").asubmit("detached")
        await child.options(unique="shared").task()

    shared = cloud.start(child.options(unique="shared"))
    cloud.start(parent).cancel()
    assert cloud.then_next() == "+a -a detached next"
    assert shared.status().state == "waiting"


def test_awaited_child_with_the_same_key_fails_the_task(cloud):
    @cloud.saga(order_key="k")
    async def parent() -> None:
        await cloud.create("a")
        await cloud.note.options(order_key="k").task("child")

    cloud.start(parent)
    assert cloud.then_next() == "+a -a next"


def test_wait_that_would_deadlock_is_left_out(cloud):
    @cloud.saga(order_key="k")
    async def parent() -> None:
        await cloud.create("a")
        await cloud.note.options(order_key="k", undo=cloud.delete).asubmit("child")
        raise Fatal("no")

    handle = cloud.start(parent)
    assert (handle.status().state, cloud.events) == ("dead", ["+a", "child", "-child", "-a"])


def test_compensation_that_awaits_the_key_fails(cloud):
    @cloud.app.durable_task(name="undo")
    async def undo() -> None:
        await cloud.note.options(order_key="k").task("helper")

    @step(name="do", undo=undo)
    async def do() -> None: ...

    @cloud.saga(order_key="k")
    async def parent() -> None:
        await do()
        raise Fatal("no")

    handle = cloud.start(parent)
    assert cloud.then_next() == "next"
    assert handle.explain().facts["failed_undos"]


@pytest.mark.parametrize("options", [{}, {"timeout": 5}, {"deadline": 5}])
def test_key_is_not_blocked_for_a_day(cloud, options):
    @cloud.saga(order_key="k", retry=Retry(max_attempts=5), **options)
    async def job() -> None:
        await cloud.create("a")
        await asyncio.sleep(8)
        raise ConnectionError

    handle = cloud.start(job)
    assert cloud.then_next() == "+a -a next"
    with pytest.raises(TaskFailed):
        handle.result()
    with pytest.raises(InvalidState):
        cloud.broker.client.retry(handle.id)
    cloud.broker.client.run_again(handle.id)
    assert cloud.then_next() == "+a -a next +a -a next"


def test_retry_without_compensations_restarts_children(cloud):
    child, outage = cloud.sleeper(), [True]

    @step(name="call")
    async def call() -> None:
        await asyncio.sleep(1)
        if outage:
            raise ConnectionError

    @cloud.saga(retry=Retry(max_attempts=1))
    async def job() -> None:
        await asyncio.gather(child.task(), call())

    handle = cloud.start(job)
    assert not list(cloud.broker.client.list_all(state="live"))
    outage.clear()
    cloud.broker.client.retry(handle.id)
    handle.result(timeout=2 * DAY)


@pytest.mark.parametrize("turns", [0, 1, 2, 5, 20])
def test_failure_during_a_submission_leaves_no_child(cloud, turns):
    child = cloud.sleeper("child")

    @cloud.saga()
    async def job() -> None:
        async with asyncio.TaskGroup() as branches:
            branches.create_task(child.task().aresult())
            for number in range(turns):
                await step(asyncio.sleep, key=number)(0)
            raise Fatal("no")

    cloud.start(job)
    cloud.broker.advance(60)
    assert not list(cloud.broker.client.list_all(state="live"))


def test_failed_compensation_is_reported(cloud):
    handle = cloud.start(cloud.sleeper("a", "broken", order_key="k"))
    handle.cancel()
    assert cloud.then_next() == "+a +broken -a next"
    assert handle.explain().facts["failed_undos"]


def test_stuck_compensation_can_be_cancelled(broker):
    cloud = Cloud(broker, delay=30 * DAY)
    handle = cloud.start(cloud.sleeper("a", order_key="k"))
    cloud.broker.client.cancel_where(type="sleeper")
    broker.advance(3600)
    (stuck,) = cloud.broker.client.list_all(type="delete")
    assert stuck.id.replace("-", "") in handle.explain().why.replace("-", "")
    cloud.broker.client.cancel(stuck.id)
    assert cloud.then_next() == "+a next"


def test_new_submission_is_not_absorbed(cloud):
    job = cloud.sleeper("a", order_key="k", unique="k")
    handle = cloud.start(job)
    handle.cancel()
    second = job.submit()
    cloud.broker.advance(60)
    assert cloud.events == ["+a", "-a", "+a"]
    assert handle.id != second.id == job.submit().id


def test_continue_as_new_and_suspension_clean_up_nothing(cloud):
    @cloud.saga(order_key="k")
    async def job(run: int = 0) -> None:
        await cloud.create(str(run))
        try:
            await sleep(100)
        finally:
            await cloud.note.task("finally")
        job.continue_as_new(run + 1)

    handle = cloud.start(job)
    cloud.broker.advance(140)
    handle.cancel()
    assert cloud.then_next() == "+0 finally +1 finally -1 next"


@pytest.mark.slow
def test_many_children_and_compensations(cloud):
    @cloud.saga(order_key="k")
    async def job() -> None:
        for number in range(120):
            await cloud.create(str(number))
        await asyncio.gather(*[cloud.note.options(delay=DAY).task(str(number)) for number in range(250)])

    cloud.start(job).cancel()
    assert cloud.then_next().split()[120:] == [*[f"-{number}" for number in reversed(range(120))], "next"]
    assert not list(cloud.broker.client.list_all(state="live"))


def test_returned_workflow_is_cleaned_up_first(cloud):
    child = cloud.sleeper("x", "y")

    @cloud.saga(order_key="k")
    async def job():
        await cloud.create("a")
        return child.task()

    cloud.start(job).cancel()
    assert cloud.then_next() == "+a +x +y -y -x -a next"


@pytest.mark.parametrize("fans_out", [False, True])
def test_retry_restarts_a_returned_workflow(cloud, fans_out):
    child = cloud.sleeper()

    @cloud.saga()
    async def job():
        await sleep(1)
        return child.task().then(group([child.task()])) if fans_out else child.task()

    handle = cloud.start(job)
    for _ in range(2):
        assert handle.cancel(wait=60) == "cancelled"
        cloud.broker.client.retry(handle.id)
        cloud.broker.advance(10)
    handle.result(timeout=3 * DAY)


def test_cancelled_task_that_does_not_unwind_resumes_inside_its_try_block(cloud):
    @cloud.saga(wait_for_cleanup=False)
    async def job() -> None:
        try:
            await sleep(100)
            await cloud.note.task("work")
        finally:
            await cloud.note.task("off")

    handle = cloud.start(job)
    handle.cancel(wait=60)
    cloud.broker.client.retry(handle.id)
    handle.result(timeout=600)
    assert cloud.events == ["work", "off"]


def test_cancelled_step_is_compensated_before_the_hook(cloud):
    @cloud.saga()
    async def job() -> None:
        await cloud.create("maintenance")
        await step(asyncio.sleep)(100)

    @cloud.app.on_finished(job, name="hook", queue="default")
    async def hook(_outcome) -> None:
        cloud.events.append("hook")

    assert cloud.start(job).cancel(wait=60) == "cancelled"
    cloud.broker.advance(60)
    assert cloud.events == ["+maintenance", "-maintenance", "hook"]


def test_task_that_waits_for_limits_is_cleaned_up(cloud):
    @step(name="call", limits=[cloud.app.limit("api", rate="1/h burst 1")])
    async def call(_number: int) -> None: ...

    @cloud.saga(order_key="k", limits=[cloud.app.limit("slots", concurrency=1)])
    async def job() -> None:
        await cloud.create("a")
        await call(1)
        await call(2)

    cloud.start(job).cancel()
    assert cloud.then_next() == "+a -a next"


def test_siblings_are_cleaned_up_first(cloud):
    sibling = cloud.sleeper("sibling")

    @cloud.saga()
    async def failing() -> None:
        await sleep(5)
        await cloud.create("failing")
        raise Fatal("no")

    @cloud.saga(order_key="k")
    async def job() -> None:
        await cloud.create("a")
        await asyncio.gather(sibling.task(), failing.task())

    cloud.start(job)
    assert cloud.then_next() == "+a +sibling +failing -failing -sibling -a next"


def test_cleanup_that_begins_behind_another_task_keeps_the_order(broker):
    cloud = Cloud(broker, order_key="k")

    @cloud.saga(order_key="k")
    async def job() -> None:
        await cloud.create("a")
        await step(asyncio.sleep, name="last")(0)

    holder = cloud.sleeper(order_key="k")
    handle = cloud.start(job)
    holder.submit()
    rerun = cloud.broker.client.run_again(handle.id, cloud.broker.client.steps(handle.id).steps[-1].key)
    cloud.broker.client.cancel(rerun.id)
    broker.advance(60)
    assert cloud.events == ["+a"]
    broker.advance(DAY)
    assert cloud.then_next() == "+a -a next"


@pytest.mark.parametrize("how", ["submit", "submit_many", "first", "as_completed"])
def test_child_is_cancelled_once_its_handle_is_awaited(cloud, how):
    child = cloud.sleeper("child")

    @cloud.saga(order_key="k")
    async def parent() -> None:
        (handle,) = await child.asubmit_many([()]) if how == "submit_many" else [await child.asubmit()]
        await sleep(5)
        if how == "as_completed":
            await anext(as_completed([handle]))
        await (first(handle, DAY) if how == "first" else handle.aresult())

    cloud.start(parent).cancel()
    assert cloud.then_next() == "+child -child next"


def test_first_records_each_child_before_the_next_submission(cloud):
    child = cloud.sleeper("child")
    cloud.broker.client.set_queue("closed", max_length=0)

    @cloud.saga(order_key="k", deadline=5)
    async def parent() -> None:
        await first(child.task(), cloud.note.options(queue="closed").task("never"))

    cloud.start(parent)
    assert cloud.then_next() == "+child -child next"


@pytest.mark.slow
def test_compensations_of_a_wide_fan_out_share_the_parents_key_one_at_a_time(broker):
    cloud, count = Cloud(broker, order_key="k"), 120
    child = cloud.sleeper("child")

    @cloud.saga(order_key="k")
    async def parent() -> None:
        await asyncio.gather(*[child.task() for _ in range(count)])

    handle = cloud.start(parent)
    started = broker.now
    handle.cancel()
    assert cloud.then_next().split()[count:] == ["-child"] * count + ["next"]
    assert (broker.now - started).total_seconds() >= 3 * count


def test_retried_compensation_waits_for_its_order_key(broker):
    cloud = Cloud(broker, order_key="k")
    job = cloud.sleeper("broken", order_key="k")
    handle = cloud.start(job)
    handle.cancel(wait=60)
    holder, compensation = job.submit(), handle.explain().facts["cleanup_task"]
    broker.client.retry(compensation)
    assert broker.client.explain(compensation).facts["limit"]["held_by"] == [holder.id]


def test_tasks_behind_the_key_cannot_block_the_cleanup_by_filling_the_queue(cloud):
    handle = cloud.start(cloud.sleeper("a", "b", order_key="k"))
    cloud.broker.client.set_queue("default", max_length=1)
    waiting = cloud.note.options(order_key="k").submit("next")
    handle.cancel()
    waiting.result(timeout=60)
    assert cloud.events == ["+a", "+b", "-b", "-a", "next"]


def test_retry_reopens_an_awaited_promise(cloud):
    approval = cloud.app.promise("approval", bool)

    @cloud.saga()
    async def job() -> bool:
        return await approval.task()

    handle = cloud.start(job)
    promise = handle.explain().facts["question"]
    handle.cancel(wait=60)
    assert cloud.broker.client.get(promise).state == "cancelled"
    cloud.broker.client.retry(handle.id)
    cloud.broker.advance(10)
    assert handle.explain().facts["question"] == promise


@pytest.mark.parametrize("wait_for_cleanup", [False, True])
@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize(("resource", "outcome"), [("a", "complete"), ("broken", "failed")])
def test_explanation_follows_the_cleanup(broker, wait_for_cleanup, is_nested, resource, outcome):
    cloud = Cloud(broker, queue="undo")
    child = cloud.sleeper(resource, wait_for_cleanup=wait_for_cleanup)

    @cloud.saga(wait_for_cleanup=wait_for_cleanup)
    async def parent() -> None:
        await group([child.task()])

    broker.run(cloud.app, queues=["default"])
    handle = (parent if is_nested else child).submit()
    broker.advance(60)
    assert "cleanup" not in handle.explain().facts
    handle.cancel()
    broker.advance(1)
    (compensation,) = broker.client.list_all(type="delete")
    facts = handle.explain().facts
    assert (facts["cleanup"], facts["cleanup_task"]) == ("stuck", compensation.id)
    assert f"tq cancel {compensation.id}" in [advice.command for advice in suggest_for_cleanup(facts)]
    broker.worker(cloud.app, queues=["undo"])
    broker.advance(1)
    assert handle.explain().facts["cleanup"] == "running"
    broker.advance(10)
    assert handle.explain().facts["cleanup"] == outcome


@pytest.mark.parametrize("how", ["single", "group", "submitted"])
def test_explanation_names_a_child_that_outlives_its_parent(cloud, how):
    child = cloud.sleeper()

    @cloud.saga(wait_for_cleanup=False, retry=Retry(max_attempts=1))
    async def parent() -> None:
        await cloud.create("a")
        if how == "submitted":
            await child.asubmit()
            raise ConnectionError
        try:
            await (group([child.task()]) if how == "group" else child.task()).aresult(timeout=5)
        except WaitTimeout as error:
            raise ConnectionError from error

    handle = cloud.start(parent)
    (orphan,) = cloud.broker.client.list_all(type="sleeper")
    facts = handle.explain().facts
    assert (facts["cleanup"], facts["unfinished_children"]) == ("scheduled", [[orphan.id, "sleeper", "waiting"]])
    cloud.broker.client.cancel(orphan.id, wait=1)
    assert "unfinished_children" not in handle.explain().facts


@pytest.mark.parametrize(("queues", "state"), [(["default"], "pending"), (["default", "other"], "cancelled")])
def test_cleanup_reaches_only_the_queues_of_the_workers_key(cloud, queues, state):
    @cloud.saga()
    async def parent() -> None:
        await cloud.note.options(queue="other").task("child").aresult(timeout=1)

    client = cloud.broker.client
    cloud.broker.worker(cloud.app, api_key=client.create_key("worker", "worker", queues=queues).key)
    cloud.broker.use(cloud.app)
    client.wait(parent.submit().id, 600)
    assert [child.state for child in client.list_all(queue="other")] == [state]


def cleanup_warnings(worker):
    return [event for event, _fields in worker.log_events if event in CLEANUP_HINTS]


@pytest.mark.parametrize("key", [None, "order_key", "unique"])
def test_history_without_the_cleanup_guarantee_is_reported_only_if_it_has_a_key(cloud, key):
    def nap() -> None:
        sleep(DAY)

    old, new = App(), App()
    old.durable_task(name="nap", wait_for_cleanup=False)(nap)
    new.durable_task(name="nap")(nap)
    old_worker = cloud.broker.run(old)
    id = cloud.broker.client.submit("nap", b"{}", **({key: "a"} if key else {})).id
    cloud.broker.advance(60)
    old_worker.kill()
    worker = cloud.broker.run(new)
    assert cloud.broker.client.wait(id, 2 * DAY).state == "completed"
    assert cleanup_warnings(worker) == ([OLD_HISTORY_EVENT] if key else [])


def test_conflicting_undo_after_is_rejected_or_reported(cloud):
    with pytest.raises(InvalidRequest, match="undo_after"):
        cloud.sleeper(undo_after=60)
    job = cloud.sleeper("a", undo_after=0)
    with pytest.raises(InvalidRequest, match="undo_after"):
        job.options(undo_after=60)
    worker = cloud.broker.run(cloud.app)
    cloud.broker.client.submit("sleeper", b"{}", undo_after=60)
    cloud.broker.advance(1)
    assert cleanup_warnings(worker) == [UNDO_AFTER_EVENT]
