"""Durable sleeps and waits: they free the worker slot, and a replay submits nothing twice."""

import asyncio
import uuid
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import anyio
import pytest
import structlog
import trio

from tests.support.blocking_waits import block_for
from tests.unit.app.steps_rig import DurableTaskRig
from tq import (
    App,
    BatchRefused,
    Fatal,
    InvalidState,
    Retry,
    TaskFailed,
    WaitTimeout,
    current,
    group,
    limits,
    sleep,
    step,
)
from tq.calls import submit
from tq.durable.replay.suspension import ActiveWait
from tq.model.enums import Outcome
from tq.protocol import messages as m
from tq.statemachine.command_fields import is_wait
from tq.testing import MemoryBroker, memory_broker
from tq.testing.worker import CrashInjector
from tq.verdicts import Stopped
from tq.worker.context import Context

app = App(runtime="trio")
done: list[Any] = []


@pytest.fixture
def broker() -> Iterator[MemoryBroker]:
    done.clear()
    with memory_broker() as broker, app.use(broker.client):
        broker.worker(app)
        yield broker


@app.task
def add(a: int, b: int) -> int:
    done.append((a, b))
    return a + b


@app.durable_task
def slow() -> str:
    done.append("slow")
    sleep(90)
    return "slow"


@app.task
def fails() -> None:
    raise Fatal("no")


@step
async def notify(text: str) -> None:
    done.append(text)


@step
def notify_sync(text: str) -> None:
    done.append(text)


# ---- Sleeping ----------------------------------------------------------------------------------------


@app.durable_task
async def sleeper(seconds: float) -> str:
    done.append("runs")
    await notify("before")
    await sleep(seconds)
    await notify("after")
    return "rested"


@app.durable_task(runtime="asyncio")
async def sleeper_on_asyncio(seconds: float) -> str:
    return await sleeper(seconds)


@pytest.mark.parametrize("task", [sleeper, sleeper_on_asyncio])
def test_long_sleep_frees_the_slot(broker: MemoryBroker, task: Any) -> None:
    handle = task.submit(100)
    broker.advance(50)
    assert (handle.status().state, handle.status().reason) == ("waiting", "asleep")
    assert handle.result(timeout=60) == "rested"
    assert handle.status().ended_at - handle.status().created_at == pytest.approx(100, abs=1)
    assert done == ["runs", "before", "runs", "after"]
    assert handle.status().attempt == 1


@pytest.mark.parametrize("seconds", [2, -2])
def test_short_sleep_does_not_suspend(broker: MemoryBroker, seconds: float) -> None:
    """This includes a sleep until a time in the past."""
    assert sleeper.submit(seconds).result(timeout=10) == "rested"
    assert done == ["runs", "before", "after"]


@app.durable_task
def rests_for_days() -> None:
    sleep(timedelta(days=2))


def test_sleep_accepts_a_timedelta(broker: MemoryBroker) -> None:
    handle = rests_for_days.submit()
    handle.result()
    assert handle.status().ended_at - handle.status().created_at == pytest.approx(2 * 86_400, abs=1)


@app.durable_task
async def stubborn() -> str:
    try:
        await sleep(100)
    except BaseException:  # noqa: BLE001  # this also catches the suspension
        await notify("late")
    return "done"


@app.durable_task
def stubborn_in_a_thread() -> str:
    try:
        sleep(100)
    except BaseException:  # noqa: BLE001  # this also catches the suspension
        step(lambda: done.append("late"), name="notify")()
    return "done"


@pytest.mark.parametrize("task", [stubborn, stubborn_in_a_thread], ids=["async", "def"])
def test_suspended_task_starts_no_further_step(broker: MemoryBroker, task: Any) -> None:
    assert task.submit().result(timeout=200) == "done"
    assert done == []


@app.durable_task
async def goes_on() -> str:
    return await _goes_on(trio.sleep)


@app.durable_task(runtime="asyncio")
async def goes_on_on_asyncio() -> str:
    return await _goes_on(asyncio.sleep)


async def _goes_on(nap: Any) -> str:
    done.append("runs")
    try:
        await sleep(100)
    except Stopped:
        while True:
            await nap(1)
    return "done"


@pytest.mark.parametrize("task", [goes_on, goes_on_on_asyncio])
def test_suspension_cancels_remaining_branches(broker: MemoryBroker, task: Any) -> None:
    handle = task.submit()
    broker.advance(12)
    broker.advance(8)
    assert (handle.status().state, handle.status().reason) == ("waiting", "asleep")
    assert handle.result(timeout=100) == "done"
    assert done == ["runs", "runs"]
    assert (handle.status().attempt, handle.status().crashes) == (1, 0)


# ---- Waiting for tasks -------------------------------------------------------------------------------


@app.durable_task
async def awaits() -> list[Any]:
    done.append("runs")
    return [await add.task(1, 2), await slow.task(), await group(add.task(n, n) for n in range(3))]


@app.durable_task(runtime="asyncio")
async def awaits_on_asyncio() -> list[Any]:
    return await awaits()


@app.durable_task
def awaits_sync() -> list[Any]:
    done.append("runs")
    return [add.task(1, 2).result(), slow.task().result(), group(add.task(n, n) for n in range(3)).result()]


@pytest.mark.parametrize("task", [awaits, awaits_on_asyncio, awaits_sync])
def test_awaited_tasks_are_submitted_once(broker: MemoryBroker, task: Any) -> None:
    assert task.submit().result(timeout=200) == [3, "slow", [0, 2, 4]]
    assert sorted(map(str, done)) == sorted(map(str, ["runs", "runs", "slow", "slow", (1, 2), (0, 0), (1, 1), (2, 2)]))


@app.durable_task(runtime="asyncio")
async def side_by_side() -> list[Any]:
    done.append("runs")
    return await asyncio.gather(*[wait_and_notify(n) for n in range(3)])


async def wait_and_notify(n: int) -> int:
    await sleep(20 * n)
    await notify(str(n))
    return await add.task(n, 0)


def test_branches_wait_concurrently(broker: MemoryBroker) -> None:
    handle = side_by_side.submit()
    assert handle.result(timeout=60) == [0, 1, 2]
    assert handle.status().ended_at - handle.status().created_at < 45
    assert [one for one in done if one != "runs"] == ["0", (0, 0), "1", (1, 0), "2", (2, 0)]


@app.durable_task
async def waits_for_handles() -> list[Any]:
    await notify("before")
    handle, members = await slow.asubmit(), await group(add.task(n, n) for n in range(3)).asubmit()
    return [await handle.aresult(), await members.aresults()]


@app.durable_task
def waits_for_handles_sync() -> list[Any]:
    notify_sync("before")
    handle, members = slow.submit(), group(add.task(n, n) for n in range(3)).submit()
    return [handle.result(), members.results()]


@pytest.mark.parametrize("task", [waits_for_handles, waits_for_handles_sync])
def test_waiting_for_a_submitted_handle_frees_the_slot(broker: MemoryBroker, task: Any) -> None:
    handle = task.submit()
    broker.advance(50)
    assert (handle.status().state, handle.status().reason) == ("waiting", "asleep")
    assert handle.result(timeout=100) == ["slow", [0, 2, 4]]
    assert sorted(map(str, done)) == sorted(map(str, ["before", "slow", "slow", (0, 0), (1, 1), (2, 2)]))


@app.task(retry=Retry(max_attempts=1))
def is_odd(number: int) -> int:
    if number % 2:
        return number
    raise ValueError(number)


@app.durable_task
async def goes_on_long_after() -> list[Any]:
    kept = await group((is_odd.task(n) for n in (1, 2)), failed="keep")
    members = await group(add.task(n, n) for n in range(3)).asubmit()
    results = await members.aresults()
    await sleep(100)
    return [str(kept), results]


def test_recorded_group_results_outlive_their_ttl(broker: MemoryBroker) -> None:
    broker.client.set_queue("default", result_ttl=20)
    assert goes_on_long_after.submit().result(timeout=200) == ["[1, RemoteError('ValueError: 2')]", [0, 2, 4]]


@app.task
def waits_without_steps() -> str:
    done.append("runs")
    return block_for(slow.submit())


def test_task_without_steps_is_not_replayed_for_a_wait(broker: MemoryBroker) -> None:
    assert waits_without_steps.submit().result(timeout=100) == "slow"
    assert done.count("runs") == 1


@app.durable_task
async def sees_failure() -> str:
    try:
        await fails.task()
    except TaskFailed as error:
        await notify(str(error.remote))
    await sleep(30)
    return "went on"


def test_awaiting_a_failed_task_raises_its_error(broker: MemoryBroker) -> None:
    assert sees_failure.submit().result(timeout=60) == "went on"
    assert done == ["tq.verdicts.Fatal: no"]


@app.task
async def flaky() -> str:
    done.append("flaky")
    if done.count("flaky") == 1:
        raise Fatal("not yet")
    return "works"


@app.durable_task
async def needs_flaky() -> str:
    done.append("runs")
    return f"{await add.task(1, 2)} {await flaky.task()}"


@pytest.mark.roles(app="operator", reason="retries a task")
def test_awaited_failure_fails_the_parent_and_retry_restarts_the_child(broker: MemoryBroker) -> None:
    handle = needs_flaky.submit()
    with pytest.raises(TaskFailed, match="not yet"):
        handle.result(timeout=60)
    assert (handle.status().reason, handle.status().attempt) == ("permanent", 1)
    handle.retry()
    assert handle.result(timeout=60) == "3 works"
    assert done == ["runs", (1, 2), "flaky", "runs", "runs", "flaky"], "a retry first replays the failed attempt"


@app.task
async def works_when_mended(name: str) -> str:
    done.append(name)
    if done.count(name) == 1:
        raise Fatal("not yet")
    return name


@app.durable_task(retry=Retry(max_attempts=2, backoff_base=1))
async def fails_by_its_own_error() -> str:
    try:
        return await works_when_mended.task("a")
    except TaskFailed as error:
        raise ValueError("no a") from error


@app.durable_task
async def fails_by_two() -> str:
    async with trio.open_nursery() as nursery:
        for name in ("a", "b"):
            nursery.start_soon(works_when_mended.task(name).aresult)
    return "a"


@pytest.mark.parametrize("task", [fails_by_its_own_error, fails_by_two])
@pytest.mark.roles(app="operator", reason="retries a task")
def test_retry_restarts_all_children_that_failed_the_parent(broker: MemoryBroker, task: Any) -> None:
    handle = task.submit()
    with pytest.raises(TaskFailed, match="not yet"):
        handle.result(timeout=60)
    handle.retry()
    assert handle.result(timeout=60) == "a"


class SecondFailure(CrashInjector):
    """Crashes the worker that is about to report the failure."""

    def count_writes(self, out: list[m.Message]) -> bool:
        before = self.count
        reports = [item for message in out if isinstance(message, m.TaskResult) for item in message.items]
        self.count += sum(item[2] == Outcome.FAIL for item in reports)
        return before < 2 <= self.count


@app.durable_task
def needs_flaky_sync() -> str:
    done.append("runs")
    return f"{add.task(1, 2).result()} {flaky.task().result()}"


@pytest.mark.parametrize("task", [needs_flaky, needs_flaky_sync])
@pytest.mark.roles(app="operator", reason="retries a task")
def test_worker_crash_does_not_retry_the_failed_child(task: Any) -> None:
    """Retrying it would discard a promise's outcome."""
    done.clear()
    with memory_broker() as broker, app.use(broker.client):
        failures = SecondFailure(0)
        for _ in range(2):
            broker.worker(app).writes = failures
        handle = task.submit()
        with pytest.raises(TaskFailed, match="not yet"):
            handle.result(timeout=60)
        assert [each for each in done if each != "runs"] == [(1, 2), "flaky"]
        assert done.count("runs") > 1
        handle.retry()
        assert handle.result(timeout=60) == "3 works"


@app.durable_task
async def gives_up() -> str:
    try:
        return await slow.task().aresult(timeout=20)
    except WaitTimeout:
        await notify("too late")
    await sleep(100)
    return "went on"


def test_wait_timeout_counts_from_the_first_run(broker: MemoryBroker) -> None:
    """The awaited task has finished by the time of the replay, which must still take the same path."""
    handle = gives_up.submit()
    assert handle.result(timeout=200) == "went on"
    assert done.count("too late") == 1
    assert handle.status().ended_at - handle.status().created_at == pytest.approx(120, abs=2)


@app.durable_task
async def waits_for_at_most(seconds: float) -> str:
    return await slow.task().aresult(timeout=seconds)


def test_huge_wait_timeout_is_accepted(broker: MemoryBroker) -> None:
    assert waits_for_at_most.submit(1e200).result(timeout=200) == "slow"


@app.durable_task(retry=Retry(max_attempts=1))
async def fails_and_is_slow() -> None:
    if not done:
        raise Fatal("no")
    await sleep(1_000)


@app.durable_task
async def gives_up_the_second_time() -> str:
    try:
        await fails_and_is_slow.task().aresult(timeout=50)
    except WaitTimeout:
        return "too late"
    return "in time"


@pytest.mark.roles(app="operator", reason="retries a task")
def test_wait_timeout_restarts_when_the_child_is_retried(broker: MemoryBroker) -> None:
    handle = gives_up_the_second_time.submit()
    broker.advance(200)
    assert handle.status().state == "dead"
    done.append("mended")
    handle.retry()
    assert handle.result(timeout=100) == "too late"
    assert handle.status().ended_at - handle.status().created_at == pytest.approx(250, abs=2)


@app.durable_task
async def has_a_limit() -> str:
    with trio.move_on_after(30):
        await slow.task()
    return "in time"


@app.durable_task(runtime="asyncio")
async def has_a_limit_on_asyncio() -> str:
    try:
        async with asyncio.timeout(30):
            await slow.task()
    except TimeoutError:
        return "in time"
    return "late"


@app.durable_task(runtime="asyncio")
async def waits_for_so_long() -> str:
    try:
        await asyncio.wait_for(slow.task(), 30)
    except TimeoutError:
        return "in time"
    return "late"


@app.durable_task(runtime="asyncio")
async def has_a_limit_of_anyio() -> str:
    with anyio.move_on_after(30):
        await slow.task()
    return "in time"


@pytest.mark.parametrize("task", [has_a_limit, has_a_limit_on_asyncio, has_a_limit_of_anyio, waits_for_so_long])
def test_wait_inside_a_loop_timeout_is_not_suspended(broker: MemoryBroker, task: Any) -> None:
    handle = task.submit()
    assert handle.result(timeout=40) == "in time"


def test_long_wait_that_cannot_suspend_is_logged() -> None:
    clock = DurableTaskRig(slow)
    waits = Context(bytes(16), "t", "q", 1, 0, 1, None, {}, None, clock).ensure_step_log().waits
    with structlog.testing.capture_logs() as logs, waits.awaiting(ActiveWait({}, None, has_loop_timeout=True)):
        for clock.now in (59_999, 60_000, 200_000):
            waits.suspend_if_idle()
            assert len(logs) == (clock.now >= 60_000)


@app.durable_task
async def sleeps_for_so_long() -> str:
    with trio.move_on_after(10) as scope:
        await sleep(30)
    await notify("goes on")
    await sleep(100)
    return "cut off" if scope.cancelled_caught else "rested"


def test_interrupted_sleep_is_interrupted_again_in_a_replay(broker: MemoryBroker) -> None:
    assert sleeps_for_so_long.submit().result(timeout=200) == "cut off"


@app.task(runtime="asyncio")
async def calls_a_slow_service() -> None:
    async with asyncio.timeout(500):
        await asyncio.sleep(300)


@app.durable_task(runtime="asyncio")
async def sleeps_during_a_step() -> str:
    _, rested = await asyncio.gather(step(key="slow")(calls_a_slow_service.function)(), sleeper(1_000))
    return str(rested)


def test_timeouts_of_other_tasks_do_not_prevent_suspension(broker: MemoryBroker) -> None:
    calls_a_slow_service.submit()
    broker.advance(1)
    handle = sleeper_on_asyncio.submit(100)
    concurrent_handle = sleeps_during_a_step.submit()
    broker.advance(50)
    assert (handle.status().state, handle.status().reason) == ("waiting", "asleep")
    broker.advance(350)
    assert (concurrent_handle.status().state, concurrent_handle.status().reason) == ("waiting", "asleep")


@step
async def waits_within() -> None:
    await sleep(1)


@app.task
async def wrong() -> None:
    with pytest.raises(InvalidState, match="inside a step"):
        await waits_within()


def test_waiting_inside_a_step_is_rejected(broker: MemoryBroker) -> None:
    wrong.submit().result(timeout=10)


def test_cancellation_cascades_to_awaited_children(broker: MemoryBroker) -> None:
    handle = awaits.submit()
    broker.advance(50)
    handle.cancel()
    broker.advance(1)
    assert handle.status().state == "cancelled"
    assert [task.state for task in broker.client.list(type=slow.name).tasks] == ["cancelled"]


def test_cancellation_reports_all_awaited_children() -> None:
    """This includes children beyond the limit for one wait."""
    memory = Context(bytes(16), "t", "q", 1, 0, 1, None, {}).ensure_step_log()
    ids = [number.to_bytes(16) for number in range(limits.AWAITED_MAX + 2)]
    with memory.waits.owning(*ids):
        body = memory.waits.children_to_cancel()
    assert is_wait(body)
    assert {*(id for id, _is_own in body[0]), *body[3]} == set(ids)


@app.durable_task(wait_for_cleanup=False)  # Otherwise, the cancellation would precede the submission.
async def is_cancelled_while_it_submits() -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(slow.task().aresult)
        await trio.lowlevel.checkpoint()
        await current().step_log.writer.aflush()  # The submission is sent as soon as its start record is stored.
        await app.handle(current().id).acancel()


def test_cancellation_cascades_to_children_being_submitted(broker: MemoryBroker) -> None:
    handle = is_cancelled_while_it_submits.submit()
    broker.advance(10)
    states = [handle.status().state, *(task.state for task in broker.client.list(type=slow.name).tasks)]
    assert states == ["cancelled", "cancelled"]


@app.durable_task(runtime="asyncio", retry=Retry(max_attempts=1))
async def fails_concurrently() -> None:
    async def fails() -> None:
        raise OSError

    await notify("before")
    await asyncio.gather(add.task(1, 2), fails())


def test_failed_task_submits_nothing_more(broker: MemoryBroker) -> None:
    handle = fails_concurrently.submit()
    broker.advance(10)
    assert handle.status().state == "dead"
    assert broker.client.list(type=add.name).tasks == []


@app.durable_task
async def awaits_what_others_do() -> str:
    return await slow.options(unique="slow").task()


def test_cancellation_does_not_cascade_to_unowned_tasks(broker: MemoryBroker) -> None:
    other = slow.options(unique="slow").submit()
    handle = awaits_what_others_do.submit()
    broker.advance(50)
    handle.cancel()
    broker.advance(1)
    assert handle.status().state == "cancelled"
    assert other.result(timeout=100) == "slow"


@app.durable_task(retry=Retry(max_attempts=5))
async def takes_what_names_others(**options: str) -> int:
    await notify("before")
    return await add.options(**options).task(1, 2)


@pytest.mark.parametrize("options", [{"idempotency_key": "sum"}, {"id": str(uuid.UUID(int=7))}])
def test_id_or_key_of_another_task_conflicts(broker: MemoryBroker, options: Any) -> None:
    add.options(**options).submit(3, 4)
    handle = takes_what_names_others.submit(**options)
    with pytest.raises(TaskFailed, match="already belongs to a task"):
        handle.result(timeout=3_600)


@app.durable_task(retry=Retry(max_attempts=5))
async def takes_a_member_of_others(id: str) -> None:
    await notify("before")
    await group([add.options(id=id).task(1, 2), add.task(3, 4)], name="mine")


@app.task(retry=Retry(max_attempts=1))
async def submits_many_with_an_id(id: str, *, atomic: bool) -> list[str]:
    await notify("before")
    handles = await add.options(id=id).asubmit_many([(1, 2)], atomic=atomic)
    return [one.outcome for one in handles]


@pytest.mark.parametrize("atomic", [True, False])
def test_id_of_another_task_conflicts_in_a_batch(broker: MemoryBroker, *, atomic: bool) -> None:
    taken, existing_id = (str(uuid.UUID(int=number)) for number in (7, 8))
    add.options(id=taken).submit(3, 4)
    add.options(id=existing_id, headers={"trace": "1"}).submit(1, 2)
    with pytest.raises(TaskFailed, match="already belongs to a task"):
        submits_many_with_an_id.submit(taken, atomic=atomic).result(timeout=100)
    assert submits_many_with_an_id.submit(existing_id, atomic=atomic).result(timeout=100) == ["duplicate"]


def test_member_of_another_group_conflicts(broker: MemoryBroker) -> None:
    id = str(uuid.UUID(int=7))
    group([add.options(id=id).task(1, 2)]).submit()
    with pytest.raises(TaskFailed, match="another group"):
        takes_a_member_of_others.submit(id).result(timeout=3_600)


def test_resubmission_with_other_headers_is_a_duplicate(broker: MemoryBroker) -> None:
    id = str(uuid.UUID(int=7))
    add.options(id=id, headers={"trace": "1"}).submit(1, 2)
    assert takes_what_names_others.submit(id=id).result(timeout=100) == 3


@app.durable_task
async def submits() -> str:
    handle = await add.asubmit(1, 2)
    await notify("before")
    other = await add.asubmit(3, 4)
    await sleep(100)
    assert await other.aresult() == 7
    return handle.id != other.id and "done"


def test_replay_does_not_resubmit(broker: MemoryBroker) -> None:
    assert submits.submit().result(timeout=200) == "done"
    assert done.count((1, 2)) == done.count((3, 4)) == 1


@app.task
async def submits_during_first_step() -> str:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(add.asubmit, 1, 2)
        await trio.lowlevel.checkpoint()
        nursery.start_soon(notify, "first")
    if current().attempt == 1:
        raise OSError
    return "done"


def test_submission_in_flight_during_the_first_step_is_not_repeated(broker: MemoryBroker) -> None:
    assert submits_during_first_step.submit().result(timeout=100) == "done"
    broker.advance(10)
    assert sorted(done, key=str) == [(1, 2), "first"]


@app.durable_task
async def adds_to_its_group() -> int:
    await notify("before")
    await current().group.asubmit(add.task(1, 2))
    await sleep(100)
    return 0


@pytest.mark.parametrize("dies_at", range(4))
def test_replay_does_not_extend_its_group_again(dies_at: int) -> None:
    with memory_broker() as broker, app.use(broker.client):
        writes = CrashInjector(dies_at)
        for _ in range(2):
            broker.worker(app).writes = writes
        assert group([adds_to_its_group.task()]).submit().results(timeout=200) == [0, 3]


@app.durable_task
async def submits_many(*, first: bool) -> list[Any]:
    """Submit a batch and workflows, either before or after the first step."""
    numbers = [1, 2]
    if not first:
        await notify("before")
    many = await add.asubmit_many((n, 10) for n in numbers)
    flow = await add.task(*numbers).then(add, 20).asubmit()
    members = await group(add.task(n, 30) for n in numbers).asubmit()
    none = await add.asubmit_many([])
    numbers.clear()
    await sleep(100)
    assert not none
    return [*[one.id for one in (*many, *flow.steps, members)], await flow.aresult(), await members.aresults()]


@app.durable_task
def submits_many_sync(*, first: bool) -> list[Any]:
    if not first:
        notify_sync("before")
    many = add.submit_many([(1, 10), {"a": 2, "b": 10}])
    flow = add.task(1, 2).then(add, 20).submit()
    members = group(add.task(n, 30) for n in (1, 2)).submit()
    sleep(100)
    return [*[one.id for one in (*many, *flow.steps, members)], flow.result(), members.results()]


@pytest.mark.parametrize("first", [True, False])
@pytest.mark.parametrize("task", [submits_many, submits_many_sync])
def test_replay_does_not_resubmit_batches_or_workflows(broker: MemoryBroker, task: Any, *, first: bool) -> None:
    handle = task.submit(first=first)
    *ids, last, members = handle.result(timeout=200)
    assert handle.status().ended_at - handle.status().created_at == pytest.approx(100, abs=5)
    assert (last, members) == (23, [31, 32])
    assert sorted(one for one in done if one != "before") == [(1, 2), (1, 10), (1, 30), (2, 10), (2, 30), (3, 20)]
    existing_ids = {one.id for one in broker.client.list(type=add.name).tasks}
    assert set(ids[:-1]) <= existing_ids


@app.task
async def submits_a_large_group() -> int:
    await notify("before")
    small_add = add.options(queue="small", headers={"attempt": str(current().attempt)})
    handle = await group(small_add.task(number, 0) for number in range(10)).asubmit()
    return (await handle.aprogress()).total


def test_replay_submits_a_large_workflow_once_its_queue_has_room(
    broker: MemoryBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(submit, "BATCH_BYTES_MAX", 50)
    broker.client.set_queue("small", max_length=5)
    broker.client.pause("small")
    handle = submits_a_large_group.options(retry=Retry(backoff_base=10)).submit()
    broker.advance(5)
    assert len(broker.client.list(queue="small").tasks) == 0
    broker.client.set_queue("small", max_length=10)
    assert handle.result(timeout=50) == 10


refused: list[list[str]] = []


@app.task
async def fills_a_queue() -> list[str]:
    await notify("before")
    try:
        handles = await add.options(queue="small").asubmit_many([(1, 1), (2, 2)])
    except BatchRefused as error:
        refused.append([one.outcome for one in error.items])
        raise
    return [one.outcome for one in handles]


def test_replay_submits_the_rejected_part_of_a_batch(broker: MemoryBroker) -> None:
    refused.clear()
    broker.client.set_queue("small", max_length=1)
    broker.client.pause("small")
    handle = fills_a_queue.options(retry=Retry(backoff_base=10)).submit()
    broker.advance(5)
    assert refused == [["created", "queue_full"]]
    broker.client.set_queue("small", max_length=10)
    assert handle.result(timeout=50) == ["created", "created"]
    assert len(broker.client.list(queue="small").tasks) == 2


# ---- Outside a worker --------------------------------------------------------------------------------


async def test_task_can_be_awaited_outside_a_worker(broker: MemoryBroker) -> None:
    assert add.task(2, 2).result(timeout=5) == 4
    await sleep(0)
