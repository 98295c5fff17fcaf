"""``memory_broker`` and ``inline``."""

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest
import trio

from tests.support.blocking_waits import ablock_for, block_for
from tests.unit.testing.handlers import CallLog, create_handlers
from tq import (
    App,
    Fatal,
    InvalidRequest,
    PermissionDenied,
    Retry,
    Snooze,
    TaskCancelled,
    TaskExpired,
    TaskFailed,
    WaitTimeout,
    current,
    resource,
)
from tq.testing import in_memory, inline, memory_broker

RAN: list[Any] = []
app = App(worker_middleware=[], runtime="trio")


@pytest.fixture(autouse=True)
def nothing_ran() -> None:
    RAN.clear()


@dataclass
class Point:
    x: int
    y: int = 0


@app.task
def double(point: Point) -> Point:
    RAN.append(("double", point, current().attempt))
    return Point(point.x * 2, point.y * 2)


@app.task(queue="other", retry=Retry(max_attempts=3, backoff_base=100))
def broken(text: str) -> None:
    RAN.append(("broken", current().attempt))
    raise ValueError(text)


allowed = app.promise("allowed", bool)


@app.durable_task
def asks_for_a_minute() -> str:
    try:
        return str(allowed.task("May I?").result(timeout=60))
    except WaitTimeout:
        return "nobody is there"


@app.task
def hopeless() -> None:
    RAN.append("hopeless")
    raise Fatal("no use")


@app.task
def sleepy(times: int) -> int:
    RAN.append("sleepy")
    if len(RAN) <= times:
        raise Snooze(60)
    return len(RAN)


@app.task
def parent(number: int) -> str:
    RAN.append("parent begins")
    handles = [double.submit(Point(at)) for at in range(number)]
    RAN.append("parent ends")
    return ",".join(handle.id for handle in handles)


@app.task
def resubmits() -> None:
    RAN.append("resubmits")
    resubmits.submit()


@app.task
def sweep(every: float) -> str:
    RAN.append("sweep")
    sweep.options(delay=every).submit(every)
    return "swept"


@app.task
def sign_up(user: str) -> str:
    broken.submit(user)
    double.options(delay=3 * 86_400).submit(Point(1))
    return f"welcome {user}"


@app.task
def waits_for_child() -> int:
    return block_for(double.submit(Point(21)), 10).x


@app.task
async def anapper(seconds: float) -> str:
    RAN.append("begins")
    await trio.sleep(seconds)
    child = await double.asubmit(Point(1))
    RAN.append("submitted")
    point = await ablock_for(child, 10)
    return f"{point.x}"


@app.task(runtime="asyncio")
async def adozer(seconds: float) -> str:
    await asyncio.sleep(seconds)
    child = await double.asubmit(Point(2))
    point = await ablock_for(child, 10)
    return f"{point.x}"


def make_lamp() -> Iterator[str]:
    RAN.append("lamp on")
    yield "lamp"
    RAN.append("lamp off")


app.resources["lamp"] = make_lamp


@app.task(executor="process")
def lit(lamp: str = resource("lamp")) -> str:
    return lamp


# ---- memory_broker ------------------------------------------------------------------------------------


def test_memory_broker_serves_the_client_api() -> None:
    call_log = CallLog()
    with memory_broker() as broker:
        broker.worker(create_handlers(call_log))
        submitted = broker.client.submit("echo", b"hello", priority=200, tags=["a"])
        info = broker.client.wait(submitted.id, 5)
        assert (info.state, info.result, info.priority, list(info.tags)) == ("completed", b"hello", 200, ["a"])
        assert [row.outcome for row in info.history] == ["completed"]
        assert [task.id for task in broker.client.list(state="completed").tasks] == [submitted.id]
        assert broker.client.stats()["tasks"]["completed"] == 1
        [worker] = broker.client.workers()
        assert worker.name == "worker-1"
        assert broker.client.cluster_status()


def test_memory_broker_runs_an_app() -> None:
    with memory_broker() as broker:
        broker.run(app)
        assert double.submit(Point(4, 5)).result() == Point(8, 10)
        assert waits_for_child.submit().result() == 42
        assert anapper.submit(30.0).result() == "2"
        assert adozer.submit(30.0).result() == "4"
        assert lit.submit().result() == "lamp"
        with pytest.raises(TaskFailed, match="too bad"):
            broken.submit("too bad").result()
    assert RAN[0] == "lamp on"
    assert RAN[-1] == "lamp off"


@app.task
async def leaves_a_submit() -> None:
    with trio.move_on_after(0):
        await double.asubmit(Point(1))


def test_handler_can_be_cancelled_while_submitting() -> None:
    with memory_broker() as broker:
        broker.worker(app)
        with app.use(broker.client):
            leaves_a_submit.submit().result(timeout=5)
            broker.run_until_done()
        assert RAN[-1] == ("double", Point(1), 1)


def test_app_gets_its_own_client_back_afterwards() -> None:
    own_app = App("127.0.0.1:1", unreachable_timeout=0.01, timeout=0.02)
    with memory_broker() as broker:
        broker.use(own_app)
        assert own_app.client is broker.client
    assert own_app.client is not broker.client
    own_app.close()


def test_backoff_and_delay_use_the_virtual_clock() -> None:
    with memory_broker() as broker:
        broker.run(app)
        started = broker.now
        handle = broken.options(delay=1_000).submit("no")
        broker.run_until_done()
        waited = (broker.now - started).total_seconds()
        assert 1_000 + 100 * 0.8 + 200 * 0.8 <= waited <= 1_000 + 100 * 1.2 + 200 * 1.2 + 1
        assert handle.status().attempt == 3


def test_run_until_done_ignores_promises_that_nothing_awaits() -> None:
    with memory_broker() as broker:
        broker.run(app)
        assert asks_for_a_minute.submit().result() == "nobody is there"
        broker.run_until_done()
        asks_for_a_minute.options(delay=60).submit()
        broker.advance(90)
        with pytest.raises(WaitTimeout, match="'waiting': 2"):
            broker.run_until_done(timeout=10)


def test_expiry_and_cancellation() -> None:
    with memory_broker() as broker:
        broker.use(app)
        late = double.options(expires_in=60).submit(Point(1))
        gone = double.submit(Point(2))
        assert gone.cancel() == "cancelled"
        broker.advance(61)
        broker.worker(app)
        broker.run_until_done()
        with pytest.raises(TaskExpired):
            late.result()
        with pytest.raises(TaskCancelled):
            gone.result()
        assert RAN == ["lamp on"]


def test_wait_without_a_worker_times_out() -> None:
    with memory_broker() as broker:
        broker.use(app)
        handle = double.submit(Point(1))
        started = broker.now
        with pytest.raises(WaitTimeout, match="after 20 s"):
            handle.result(timeout=20)
        assert (broker.now - started).total_seconds() == pytest.approx(20, abs=1)
        with pytest.raises(WaitTimeout, match=r"would never end: .* Is there a worker"):
            handle.result()


# ---- inline ------------------------------------------------------------------------------------------------------


def test_inline_runs_a_task_before_submit_returns() -> None:
    with inline(app):
        handle = double.submit(Point(3))
        assert RAN[1:] == [("double", Point(3), 1)]
        assert handle.status().state == "completed"
        assert handle.result() == Point(6)


def test_inline_serializes_arguments_and_results() -> None:
    with inline(app):
        with pytest.raises(InvalidRequest, match="point"):
            double.submit(object())  # type: ignore[arg-type]
        handles = double.submit_many([(Point(1),), {"point": Point(2)}])
        assert [handle.result().x for handle in handles] == [2, 4]


def test_inline_skips_backoffs_and_snoozes() -> None:
    with inline(app) as simulation:
        started = simulation.now
        handle = broken.submit("no")
        assert [line for line in RAN if line[0] == "broken"] == [("broken", 1), ("broken", 2), ("broken", 3)]
        with pytest.raises(TaskFailed, match="no") as caught:
            handle.result()
        assert "ValueError" in str(caught.value)
        assert (simulation.now - started).total_seconds() > 200
        RAN.clear()
        assert sleepy.submit(3).result() == 4
        RAN.clear()
        with pytest.raises(TaskFailed, match="no use"):
            hopeless.submit().result()
        assert RAN == ["hopeless"]


def test_inline_runs_submitted_tasks_after_their_parent() -> None:
    with inline(app):
        ids = parent.submit(2).result().split(",")
        assert RAN[1:3] == ["parent begins", "parent ends"]
        assert sorted(line[1].x for line in RAN[3:]) == [0, 1]
        assert all(app.handle(id).status().state == "completed" for id in ids)


def test_inline_handler_can_wait_for_its_child() -> None:
    with inline(app):
        assert waits_for_child.submit().result() == 42
        assert anapper.submit(1.0).result() == "2"
        assert adozer.submit(1.0).result() == "4"


@pytest.mark.parametrize(("kind", "n"), [("def", 1), ("asyncio", 6), ("trio", 6)])
def test_handlers_of_two_apps_can_call_each_other(kind: str, n: int) -> None:
    """Each app has its own broker. With ``n=1``, the second app calls back into the first."""
    first, second = App(runtime="trio"), App(runtime="trio")

    @second.task(name="add")
    def add(n: int) -> int:
        return n + (block_for(base.submit(), 60) if n == 1 else 0)

    @first.task(name="base")
    def base() -> int:
        return 5

    if kind == "def":

        @first.task(name="both")
        def both(n: int) -> int:
            return block_for(add.submit(n), 60)

    else:

        @first.task(name="both", runtime=kind)
        async def both(n: int) -> int:
            return await ablock_for(await add.asubmit(n), 60)

    with inline(first), inline(second):
        assert both.submit(n).result(timeout=60) == 6


def test_inline_runs_a_delayed_task_immediately() -> None:
    with inline(app):
        assert double.options(delay=86_400).submit(Point(1)).result() == Point(2)


def test_inline_leaves_delayed_children_for_the_test() -> None:
    """Retries of the tasks that a handler submits do run immediately."""
    with inline(app) as simulation:
        handle = sign_up.submit("ada")
        assert handle.result() == "welcome ada"
        assert RAN[1:] == [("broken", 1), ("broken", 2), ("broken", 3)]
        simulation.advance(3 * 86_400)
        assert RAN[-1] == ("double", Point(1), 1)


def test_inline_runs_a_self_scheduling_task_once() -> None:
    with inline(app) as simulation:
        assert sweep.submit(3600).result() == "swept"
        assert RAN.count("sweep") == 1
        simulation.advance(2.5 * 3600)
        assert RAN.count("sweep") == 3
        double.submit(Point(1))
        assert RAN.count("sweep") == 3, "the next one is not what was asked for now"
        assert simulation.client.list(state="scheduled").tasks


def test_inline_delay_does_not_expire_results() -> None:
    with inline(app):
        first = double.submit(Point(1))
        assert double.options(delay=7 * 86_400).submit(Point(2)).result() == Point(4)
        assert first.result() == Point(2)


def test_inline_runs_a_delayed_batch_immediately() -> None:
    with inline(app):
        double.options(delay=86_400).submit_many([(Point(1),), (Point(2),)])
        assert len(RAN) == 3
        app.client.submit("nobody.has_this", b"")  # No worker has this type, and submit does not wait for one.


def test_inline_stops_after_the_run_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(in_memory, "INLINE_RUNS_MAX", 50)
    with inline(app):
        handle = resubmits.submit()
        assert handle.status().state == "completed"
        runs = RAN.count("resubmits")
        assert 45 < runs < 60
        assert handle.status().state == "completed"
        assert RAN.count("resubmits") == runs, "a look brings no work"


@pytest.mark.parametrize(("is_paused", "state", "levels"), [(False, "scheduled", ["WARNING"]), (True, "completed", [])])
def test_inline_warns_when_a_schedule_exhausts_the_run_limit(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, is_paused: bool, state: str, levels: list[str]
) -> None:
    monkeypatch.setattr(in_memory, "INLINE_RUNS_MAX", 5)
    polling = App()

    @polling.cron("* * * * *")
    @polling.task(name="poll")
    def poll() -> None:
        pass

    with inline(polling):
        if is_paused:
            polling.client.pause_cron("poll")
        handle = poll.options(delay=600).submit()
        assert handle.status().state == state
        assert handle.result() is None
    assert [record.levelname for record in caplog.records if record.name == "tq.testing"] == levels


def test_inline_releases_a_unique_key_after_the_run() -> None:
    with inline(app):
        first = double.options(unique="p").submit(Point(1))
        second = double.options(unique="p").submit(Point(1))
        assert second.outcome == "created", "the first has ended already"
        assert first.id != second.id


async def test_async_test_on_trio() -> None:
    with memory_broker() as broker:
        broker.run(app)
        handle = await double.asubmit(Point(3))
        assert await handle.aresult() == Point(6)
        assert (await handle.astatus()).state == "completed"
        nap = await anapper.asubmit(10.0)
        assert await nap.aresult(timeout=60) == "2"
    with inline(app):
        many = await double.asubmit_many([(Point(1),), (Point(2),)])
        assert [(await one.aresult()).x for one in many] == [2, 4]


def test_async_test_on_asyncio() -> None:
    async def main() -> None:
        with memory_broker() as broker:
            broker.run(app)
            handle = await adozer.asubmit(10.0)
            assert await handle.aresult(timeout=60) == "4"

    asyncio.run(main())


def test_additional_client_shares_the_broker() -> None:
    with memory_broker() as broker:
        client = broker.new_client(timeout=5)
        submitted = client.submit("echo")
        assert broker.client.get(submitted.id).type == "echo"


def test_inline_resumes_a_task_when_its_promise_is_completed() -> None:
    approving = App()
    approval = approving.promise("approval", bool)

    @approving.durable_task(name="review")
    def review() -> None:
        RAN.append(approval.task(key="order-1").result())

    with inline(approving):
        review.submit()
        approval.complete("order-1", True)
        assert RAN == [True]


def test_second_app_that_a_task_uses_submits_to_the_test_broker() -> None:
    main, second = App(runtime="trio"), App("127.0.0.1:1", runtime="trio")
    render = second.task(name="render")(lambda: None)

    @main.task(name="publish")
    async def publish() -> None:
        await render.asubmit()

    with inline(main) as broker:
        publish.submit()
        assert {task.type: task.state for task in broker.client.list().tasks} == {
            "publish": "completed",
            "render": "pending",
        }


def test_client_has_only_the_permissions_of_its_api_key() -> None:
    with memory_broker() as broker:
        client = broker.new_client(api_key=broker.client.create_key("shop", "app", queues=["mail"]).key)
        client.submit("echo", b"", queue="mail")
        with pytest.raises(PermissionDenied):
            client.submit("echo", b"", queue="billing")


def test_worker_has_only_the_permissions_of_its_api_key() -> None:
    with memory_broker() as broker, pytest.raises(PermissionDenied):
        broker.run(app, api_key=broker.client.create_key("shop", "app").key)


def test_api_key_in_the_environment_is_not_sent_to_the_test_broker(monkeypatch: pytest.MonkeyPatch) -> None:
    with memory_broker() as other:
        monkeypatch.setenv("TQ_API_KEY", other.client.create_key("shop", "app").key)
    with memory_broker() as broker:
        assert broker.client.list().tasks == []


def test_key_with_a_chosen_secret_is_accepted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tq.auth.passwords.ROUNDS", 4)
    with memory_broker() as broker:
        key = broker.client.create_key("ada", key="ada:correct-horse-battery").key
        assert broker.new_client(api_key=key).who_am_i().name == "ada"
