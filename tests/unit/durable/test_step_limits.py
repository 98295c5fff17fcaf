"""Named limits on steps."""

import asyncio

import anyio
import pytest

from tests.unit.app.starts import Starts
from tests.unit.durable.virtual_time import run_without_loop
from tq import App, Retry, Snooze, TaskFailed, current, sleep, step
from tq.testing import cluster, memory_broker

pytestmark = pytest.mark.usefixtures("unchecked_histories")  # The plain tasks stand for those of earlier releases.

ONCE = Retry(max_attempts=1)
each_decorator = pytest.mark.parametrize("decorator", ["task", "durable_task"])
each_runtime = pytest.mark.parametrize("runtime", ["def", "trio", "asyncio"])
each_loop = pytest.mark.parametrize("runtime", ["trio", "asyncio"])


def as_step(runtime, body, name="call", **options):
    """Return a coroutine function that calls ``body`` as a step of the kind that the runtime needs."""

    async def async_body(number: int) -> None:
        body(number)

    def blocking_body(number: int) -> None:
        body(number)

    async def call_blocking(number):
        step(name=name, **options)(blocking_body)(number)

    return call_blocking if runtime == "def" else step(name=name, **options)(async_body)


def as_task(app, runtime, body, decorator="durable_task", name="job", **options):
    """Declare a task that awaits ``body`` and has one attempt."""

    def blocking() -> None:
        run_without_loop(body())

    async def awaiting() -> None:
        await body()

    options |= {} if runtime == "def" else {"runtime": runtime}
    return getattr(app, decorator)(name=name, retry=ONCE, **options)(blocking if runtime == "def" else awaiting)


@each_decorator
@each_runtime
def test_blocked_step_frees_the_worker_and_uses_no_attempt_or_record(decorator, runtime):
    app = App()
    call = as_step(runtime, lambda _: starts.note(), limits=[app.limit("api", rate="1/m burst 1")], timeout=5)

    async def body():
        for number in range(3):
            await call(number)

    job = as_task(app, runtime, body, decorator)
    with memory_broker() as broker:
        starts = Starts(broker)
        worker = broker.run(app)
        handle = job.submit()
        broker.advance(30)
        assert (handle.status().state, worker.running) == ("pending", [])
        handle.result()
        assert (starts.gaps, worker.stats["claimed"]) == ([60, 60], 3)
        assert len(app.client.steps(handle.id).steps) == 3


@each_runtime
def test_tasks_share_a_step_limit_in_priority_order(runtime):
    app, order = App(), []

    def note(_number):
        starts.note()
        order.append(current().headers["name"])

    call = as_step(runtime, note, limits=[app.limit("api", rate="1/10s burst 1")])
    job = as_task(app, runtime, lambda: call(0))
    with memory_broker() as broker:
        starts = Starts(broker)
        broker.run(app)
        for name, priority in [("first", 1), ("low", 1), ("later", 1), ("high", 200)]:
            job.options(headers={"name": name}, priority=priority).submit()
            broker.advance(2)
        broker.run_until_done()
    assert (order, starts.gaps) == (["first", "high", "low", "later"], [10, 10, 10])


@each_loop
def test_branches_take_turns_in_one_run(runtime):
    app, order = App(), []
    call = as_step(runtime, order.append, limits=[app.limit("api", rate="5/s burst 1")])

    async def body():
        async with anyio.create_task_group() as group:
            for number in range(20):
                group.start_soon(call, number)

    job = as_task(app, runtime, body)
    with memory_broker() as broker:
        worker, started = broker.run(app), broker.now
        job.submit().result()
        assert (sorted(order), worker.stats["claimed"]) == (list(range(20)), 1)
        assert 3.7 < (broker.now - started).total_seconds() < 5


@each_runtime
def test_prepaid_charge_is_corrected_to_the_cost_of_its_step(runtime):
    app = App()
    tokens = app.limit("tokens", rate="3600/h burst 1")

    def spend(number):
        starts.note()
        if number == 20:
            tokens.used(50)

    call = as_step(runtime, spend, limits=[tokens.cost(lambda number: number)])

    async def body():
        for number in (10, 20, 30, 40):
            await call(number)

    job = as_task(app, runtime, body)
    with memory_broker() as broker:
        starts = Starts(broker)
        broker.run(app)
        job.submit().result()
    assert starts.gaps == [10, 50, 30]


@each_decorator
@each_runtime
def test_pause_repeats_only_the_step_without_using_a_try(decorator, runtime):
    app = App()
    requests = app.limit("requests", rate="100/s")

    def ask(_number):
        starts.note()
        if len(starts) <= 3:
            raise Snooze(10, pause=requests)

    job = as_task(app, runtime, lambda: as_step(runtime, ask, limits=[requests])(0), decorator)
    with memory_broker() as broker:
        starts = Starts(broker)
        broker.run(app)
        handle = job.submit()
        handle.result()
        assert starts.gaps == [10, 20, 40]
        assert [(info.outcome, info.retries) for info in app.client.steps(handle.id).steps] == [("completed", 0)]


def test_pause_of_zero_seconds_still_backs_off():
    app = App()
    api = app.limit("api", rate="1000/s")

    def rejected(_number):
        starts.note()
        if len(starts) < 8:
            raise Snooze(0, pause=api)

    call = as_step("trio", rejected, limits=[api])
    job = as_task(app, "trio", lambda: call(1))
    with memory_broker() as broker:
        starts = Starts(broker)
        broker.run(app)
        job.submit().result()
    assert starts.gaps[-3:] == [2, 3, 6]


@each_runtime
def test_each_try_is_charged(runtime):
    app = App()

    def fail_once(_number):
        starts.note()
        if len(starts) == 1:
            raise ConnectionError

    limits = [app.limit("api", rate="1/m burst 1")]
    call = as_step(runtime, fail_once, limits=limits, retry=Retry(backoff_base=0.1))
    job = as_task(app, runtime, lambda: call(0))
    with memory_broker() as broker:
        starts = Starts(broker)
        broker.run(app)
        job.submit().result()
    assert starts.gaps == [60]


@each_loop
@pytest.mark.parametrize("other_wait", ["sleep", "signal"])
def test_other_wait_wakes_a_task_whose_step_is_blocked(runtime, other_wait):
    app, done = App(), []
    call, note = as_step(runtime, done.append, limits=[app.limit("daily", quota="1/d")]), app.signal("note")

    async def wait_then_work():
        await (sleep(600) if other_wait == "sleep" else note.areceive())
        await as_step(runtime, done.append, "free")(99)

    async def body():
        await call(1)
        async with anyio.create_task_group() as group:
            group.start_soon(call, 2)
            group.start_soon(wait_then_work)

    job = as_task(app, runtime, body)
    with memory_broker() as broker:
        worker = broker.run(app)
        handle = job.submit()
        broker.advance(590)
        assert (done, worker.running) == ([1], [])
        note.send(handle.id, None)
        broker.advance(20)
        assert (done, worker.running) == ([1, 99], [])
        handle.result()
        assert (done, broker.now.day) == ([1, 99, 2], 2)


def test_slot_is_freed_by_a_cancelled_step_and_by_a_cancelled_request():
    app = App()
    slot = app.limit("slot", concurrency=1)

    @step(name="hold", limits=[slot])
    async def hold(seconds: float) -> None:
        starts.note()
        await asyncio.sleep(seconds)

    async def body():
        holder = asyncio.ensure_future(asyncio.wait_for(hold(3600), 20))
        waiter = asyncio.ensure_future(asyncio.wait_for(hold(1), 10))
        await asyncio.sleep(1)
        await asyncio.gather(holder, waiter, hold(2), return_exceptions=True)

    job = as_task(app, "asyncio", body)
    with memory_broker() as broker:
        starts = Starts(broker)
        broker.run(app)
        job.submit().result()
    assert starts.gaps == [20]


def test_slots_are_neither_exceeded_nor_lost_when_workers_and_the_leader_die():
    app, holders, peaks = App(), set(), []

    @step(name="hold", limits=[app.limit("slots", concurrency=2)])
    async def hold() -> None:
        holders.add(context := current())
        peaks.append(sum(not holder.lost for holder in holders))
        try:
            await anyio.sleep(3)
        finally:
            holders.remove(context)

    job = as_task(app, "trio", hold)
    with cluster(3) as nodes:
        worker = nodes.run(app)
        handles = [job.submit() for _ in range(8)]
        nodes.advance(1)
        worker.kill()
        nodes.worker(app)
        nodes.advance(4)
        nodes.kill(nodes.leader)
        for handle in handles:
            handle.result(timeout=600)
    assert max(peaks) == max(peaks[-4:]) == 2


@pytest.mark.parametrize("end", ["stop", "kill"])
@pytest.mark.parametrize("stored_steps", [0, 1])
def test_task_that_resumes_on_another_worker_pays_its_quota_once(end, stored_steps):
    app = App()
    call = as_step("trio", lambda _: None)

    async def body():
        for number in range(stored_steps):
            await call(number)
        await step(name="long")(anyio.sleep_forever)()

    job = as_task(app, "trio", body, limits=[app.limit("daily", quota="5/d")])
    with memory_broker() as broker:
        worker = broker.run(app)
        job.submit()
        broker.advance(1)
        getattr(worker, end)()
        successor = broker.run(app)
        broker.advance(60)
        assert (len(successor.running), app.client.limits("daily")[0].used) == (1, 1)


def test_deploy_that_drops_the_limits_refunds_the_prepaid_charge():
    done = []

    def release(has_limits):
        app = App()
        daily = app.limit("daily", quota="1/d")
        call = as_step("def", done.append, limits=[daily] if has_limits else None)

        async def body():
            await call(1)
            await call(2)

        other = app.task(name="other", limits=[daily])(lambda: done.append(3))
        return app, as_task(app, "def", body), other

    (old, job, other), (new, _, _) = release(True), release(False)
    with memory_broker() as broker:
        worker = broker.run(old)
        handle = job.submit()
        broker.advance(10)
        worker.stop()
        broker.run(new)
        handle.result()
        other.submit().result()
        assert (done, broker.now.day) == ([1, 2, 3], 2)


@each_runtime
def test_step_inside_a_step_waits_for_its_limits(runtime):
    app = App()
    inner = as_step(runtime, lambda _: starts.note(), limits=[app.limit("api", rate="1/10s burst 1")])

    async def twice() -> None:
        await inner(1)
        await inner(2)

    async def body():
        if runtime == "def":
            step(name="outer")(lambda: run_without_loop(twice()))()
        else:
            await step(name="outer")(twice)()

    job = as_task(app, runtime, body)
    with memory_broker() as broker:
        starts = Starts(broker)
        broker.run(app)
        job.submit().result()
    assert starts.gaps == [10]


def test_step_cannot_have_the_concurrency_limit_of_its_task():
    app = App()
    slots = app.limit("slots", concurrency=1)
    job = as_task(app, "def", lambda: as_step("def", print, limits=[slots])(0), limits=[slots])
    with memory_broker() as broker:
        broker.run(app)
        with pytest.raises(TaskFailed, match="already holds a slot"):
            job.submit().result()
