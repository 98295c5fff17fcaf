"""``as_completed`` yields handles in finishing order, for threads and coroutines."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest
import trio
from anyio import to_thread

from tq import App, InvalidRequest, NotFound, Retry, TaskFailed, WaitTimeout, as_completed, group, sleep, step
from tq.testing import MemoryBroker, cluster, memory_broker

app = App(runtime="trio")


@app.task(retry=Retry(max_attempts=1))
async def nap(seconds: float) -> float:
    await trio.sleep(seconds)
    if seconds == 2:
        raise ValueError(seconds)
    return seconds


@app.durable_task
async def gather(ways: int) -> list[float]:
    handles = [await nap.asubmit(seconds) for seconds in (5, 3, 4)]
    if ways == 1:
        return [handle.result() for handle in handles]
    return [await handle.aresult() async for handle in as_completed(handles)]


@pytest.fixture
def broker() -> Iterator[MemoryBroker]:
    with memory_broker() as broker:
        broker.run(app, concurrency=10)
        yield broker


def test_handles_are_yielded_in_finishing_order(broker: MemoryBroker) -> None:
    handles = [nap.submit(seconds) for seconds in (3, 1, 2)]
    assert list(as_completed([*handles, handles[0]])) == [handles[1], handles[2], handles[0]]
    assert {*as_completed(handles)} == {*handles}, "they have ended already"
    assert list(as_completed([])) == []


def test_groups_and_workflows_are_supported(broker: MemoryBroker) -> None:
    both = group(nap.task(seconds) for seconds in (1, 3)).submit()
    then = nap.task(1).then(group([nap.task(3)])).submit()
    alone = nap.submit(2)
    assert list(as_completed([then, both, alone])) == [alone, both, then]


def test_duplicate_of_a_finished_task_is_yielded(broker: MemoryBroker) -> None:
    first = nap.options(idempotency_key="a").submit(1)
    first.result()
    again = nap.options(idempotency_key="a").submit(1)
    assert again.outcome == "duplicate"
    assert list(as_completed([again])) == [first]


def test_timeout_applies_to_the_whole_iteration(broker: MemoryBroker) -> None:
    handles = [nap.submit(seconds) for seconds in (1, 1000, 3, 2000)]
    started = broker.now
    waiting = as_completed(handles, timeout=100)
    assert [next(waiting), next(waiting)] == [handles[0], handles[2]]
    with pytest.raises(WaitTimeout, match="100 s: 2 tasks"):
        next(waiting)
    assert 100 <= (broker.now - started).total_seconds() < 103
    assert [handle.result() for handle in as_completed(handles[1::2])] == [1000, 2000]


def test_stuck_and_unknown_tasks(broker: MemoryBroker) -> None:
    lonely = nap.options(queue="nobody").submit(1)
    with pytest.raises(WaitTimeout, match="would never end"):
        list(as_completed([lonely]))
    [unknown] = as_completed([nap.handle(bytes(16))])
    with pytest.raises(NotFound):
        unknown.result()
    with pytest.raises(InvalidRequest, match="several apps"):
        as_completed([lonely, App().handle(bytes(16))])
    with pytest.raises(InvalidRequest, match=r"must be a handle from"):
        as_completed([lonely.id])  # type: ignore[list-item]


async def test_iteration_in_a_coroutine(broker: MemoryBroker) -> None:
    handles = await nap.asubmit_many([(3,), (1,), (2,)])
    assert [handle async for handle in as_completed(handles)] == [handles[1], handles[2], handles[0]]
    with pytest.raises(WaitTimeout):
        [handle async for handle in as_completed([await nap.asubmit(50)], timeout=10)]


def test_iteration_in_a_handler(broker: MemoryBroker) -> None:
    assert gather.submit(2).result() == [3, 4, 5]
    blocking = gather.submit(1)
    broker.advance(1)
    assert blocking.status().reason == "diverged"
    assert "`await handle.aresult()`" in blocking.explain().why


def test_blocking_iteration_on_an_event_loop_warns(broker: MemoryBroker) -> None:
    app.client._operations.would_block_loop = lambda: True
    handle = nap.submit(1)
    with pytest.warns(RuntimeWarning, match=r"`async for` with `as_completed\(handles\)`") as warned:
        assert list(as_completed([handle])) == [handle]
    assert warned[0].filename == __file__
    assert list(as_completed([handle])) == [handle], "it has ended: no word"


@app.durable_task
async def ages(seconds: float) -> float:
    await sleep(seconds)
    return seconds


@step
def note(text: str) -> str:
    return text


@app.durable_task
async def takes_the_first_two(timeout: float | None) -> list[float]:
    await to_thread.run_sync(note, "before")
    handles = [await ages.asubmit(seconds) for seconds in (900, 300, 600)]
    results = []
    async for handle in as_completed(handles, timeout=timeout):
        results.append(await handle.aresult())
        await sleep(100)
        if len(results) == 2:
            break
    return results


@app.durable_task
def takes_the_first_two_sync(timeout: float | None) -> list[float]:
    note("before")
    results = []
    for handle in as_completed([ages.submit(seconds) for seconds in (900, 300, 600)], timeout=timeout):
        results.append(handle.result())
        sleep(400)  # The third task has also finished when the next run starts.
        if len(results) == 2:
            break
    return results


@pytest.mark.parametrize(
    ("task", "timeout", "left"), [(takes_the_first_two, 500, 2), (takes_the_first_two_sync, 200, 3)]
)
def test_durable_task_frees_its_slot_and_replays_the_order(
    broker: MemoryBroker, task: Any, timeout: float, left: int
) -> None:
    handle = task.submit(None)
    broker.advance(100)
    assert (handle.status().state, handle.status().reason) == ("waiting", "asleep")
    assert handle.result(timeout=2_000) == [300, 600]
    late = task.submit(timeout)
    with pytest.raises(TaskFailed, match=f"{timeout} s: {left} tasks"):
        late.result(timeout=20_000)


@app.durable_task
async def orders_by_end(timeout: float | None) -> list[float]:
    handles = [await ages.asubmit(seconds) for seconds in (30, 10.2, 10.1)]
    finished = []
    with suppress(WaitTimeout):
        async for handle in as_completed(handles, timeout=timeout):
            finished.append(await handle.aresult())
    return finished


@pytest.mark.parametrize(("timeout", "expected"), [(None, [10.1, 10.2, 30]), (20, [10.1, 10.2])])
def test_task_without_access_to_events_gets_the_order_of_finishing(
    broker: MemoryBroker, timeout: float | None, expected: list[float]
) -> None:
    assert orders_by_end.submit(timeout).result() == expected


def test_key_without_access_to_events_works_outside_a_task(broker: MemoryBroker) -> None:
    with app.use(broker.new_client(api_key=broker.client.create_key("submitter", ["submit"]).key)):
        assert [handle.result() for handle in as_completed([ages.submit(9), ages.submit(1)])] == [1, 9]


def test_restricted_key_receives_only_the_events_of_its_own_groups(broker: MemoryBroker) -> None:
    client = broker.new_client(api_key=broker.client.create_key("shop", queues=["shop"]).key)
    own, *others = [
        group([nap.options(queue=queue).task(1) for queue in queues]).submit()
        for queues in (["shop"], ["shop", "bank"], ["bank"])
    ]
    streams = [client.events(id, kind=["group_ended"], timeout=1) for id in (None, own.id, others[0].id)]
    for handle in (own, *others):
        handle.cancel()
    assert [[event.id for event in events] for events in streams] == [[own.id], [own.id], []]


def test_task_with_a_worker_key_waits_through_a_broker_restart() -> None:
    with cluster(1) as brokers:
        brokers.run(app, concurrency=10)
        handle = gather.options(retry=Retry(max_attempts=1)).submit(2)
        brokers.advance(0.5)
        node = brokers.kill(brokers.nodes[0])
        brokers.advance(2)
        brokers.restart(node)
        assert sorted(handle.result()) == [3, 4, 5]
