"""Concurrent submissions of a durable task share a request, and each behaves as if it had been sent alone."""

import asyncio
import uuid
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

import anyio
import pytest

from tq import App, ClientMiddleware, Conflict, PayloadTooLarge, Retry, TaskSpec, current, limits, sleep
from tq.client.operations.submits import SubmitOperations
from tq.testing import cluster, memory_broker
from tq.testing.worker import CrashInjector

PARENT_ID = str(uuid.UUID(int=7 << 80))
RUNTIMES = pytest.mark.parametrize("runtime", ["asyncio", "trio"])


class Family:
    """An app with a child task that counts its runs."""

    def __init__(self, runtime: Any = "asyncio", **options: Any) -> None:
        self.app = App(runtime=runtime, **options)
        self.runs: Counter[int] = Counter()
        self.ids: dict[int, str] = {}

        @self.app.task(name="child")
        def child(number: int, text: str = "") -> int:
            self.runs[number] += 1
            self.ids[number] = current().id
            return number

        self.child = child

    def parent(self, function: Callable[[], Awaitable[Any]]) -> Any:
        return self.app.durable_task(name="parent", retry=Retry(max_attempts=1))(function).options(id=PARENT_ID)


async def gather(calls: Iterable[Callable[[], Awaitable[Any]]]) -> list[Any]:
    """Return the result of each call, or the name of its error."""
    results: dict[int, Any] = {}

    async def run(index: int, call: Callable[[], Awaitable[Any]]) -> None:
        try:
            results[index] = await call()
        except (Conflict, PayloadTooLarge) as error:
            results[index] = type(error).__name__

    async with anyio.create_task_group() as group:
        for index, call in enumerate(calls):
            group.start_soon(run, index, call)
    return [results[index] for index in sorted(results)]


@pytest.fixture
def request_sizes(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The number of tasks in each batch that a client sends."""
    sizes, send = [], SubmitOperations._send

    def counting(self: Any, raws: list[bytes], *args: Any, **kwargs: Any) -> Any:
        sizes.append(len(raws))
        return send(self, raws, *args, **kwargs)

    monkeypatch.setattr(SubmitOperations, "_send", counting)
    return sizes


class Hooks(ClientMiddleware):
    def before_submit(self, spec: TaskSpec) -> TaskSpec:
        return spec


@RUNTIMES
def test_merging_changes_neither_ids_nor_keys(runtime: str, request_sizes: list[int]) -> None:
    def run(**options: Any) -> tuple[Any, ...]:
        family = Family(runtime, **options)

        @family.parent
        async def parent() -> list[Any]:
            return await gather(family.child.task(number).aresult for number in range(20))

        with memory_broker() as broker:
            broker.run(family.app)
            handle = parent.submit()
            request_sizes.clear()
            assert handle.result(timeout=60) == list(range(20))
            keys = sorted(step.key for step in broker.client.steps(handle.id).steps)
        assert family.runs == Counter(range(20))
        return family.ids, keys

    merged = run()
    assert request_sizes == [20]
    assert run(middleware=[Hooks()]) == merged
    assert request_sizes == [1] * 20


@RUNTIMES
@pytest.mark.parametrize("crash_at", range(1, 6))
def test_crash_repeats_no_child(runtime: str, crash_at: int) -> None:
    family = Family(runtime)
    family.child = family.child.options(queue="children")

    @family.parent
    async def parent() -> list[Any]:
        return await gather(family.child.task(number).aresult for number in range(12))

    with memory_broker() as broker:
        writes = CrashInjector(crash_at)
        broker.run(family.app, queues=["children"])
        for _ in range(2):
            broker.worker(family.app, queues=["default"]).writes = writes
        assert parent.submit().result(timeout=600) == list(range(12))
    assert family.runs == Counter(range(12))


@RUNTIMES
@pytest.mark.parametrize("position", [0, 1])
@pytest.mark.parametrize("error", ["Conflict", "PayloadTooLarge"])
def test_rejection_affects_only_its_own_call(runtime: str, position: int, error: str) -> None:
    family = Family(runtime)

    @family.parent
    async def parent() -> list[Any]:
        calls = [family.child.task(number) for number in range(3)]
        if error == "Conflict":
            calls[position] = family.child.options(unique="taken").task(position)
        else:
            calls[position] = family.child.task(position, "x" * limits.SPEC_BYTES_MAX)
        return await gather(call.aresult for call in calls)

    with memory_broker() as broker:
        broker.run(family.app)
        broker.client.submit("other", unique="taken", delay=3600)
        assert parent.submit().result(timeout=60) == [error if number == position else number for number in range(3)]
    assert family.runs == Counter({0, 1, 2} - {position})


@pytest.mark.parametrize("position", [0, 1])
def test_call_that_is_cancelled_before_the_request_submits_nothing(position: int) -> None:
    family = Family()

    @family.parent
    async def parent() -> list[Any]:
        branches = [asyncio.create_task(family.child.task(number).aresult()) for number in range(3)]
        await asyncio.sleep(0)
        branches.pop(position).cancel()
        results = await asyncio.gather(*branches)
        await sleep(60)
        return results

    expected = sorted({0, 1, 2} - {position})
    with memory_broker() as broker:
        broker.run(family.app)
        assert parent.submit().result(timeout=600) == expected
    assert family.runs == Counter(expected)


@RUNTIMES
@pytest.mark.parametrize("position", [0, 1])
def test_call_that_is_cancelled_during_an_outage_is_not_resent(
    runtime: str, position: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    family, send = Family(runtime), SubmitOperations._send

    @family.parent
    async def parent() -> list[Any]:
        async def impatient() -> None:
            with anyio.move_on_after(1):
                await family.child.task(position).aresult()

        return await gather(impatient if n == position else family.child.task(n).aresult for n in range(3))

    def stop_node_first(*args: Any, **kwargs: Any) -> Any:
        monkeypatch.undo()
        nodes.kill(node)
        return send(*args, **kwargs)

    with cluster(1, lease=300) as nodes:
        nodes.use(family.app)
        handle, node = parent.submit(), nodes.leader
        monkeypatch.setattr(SubmitOperations, "_send", stop_node_first)
        nodes.worker(family.app)
        nodes.advance(3)
        nodes.restart(node)
        assert handle.result(timeout=120) == [None if number == position else number for number in range(3)]
    assert family.runs == Counter({0, 1, 2} - {position})


@pytest.mark.parametrize("turns", range(3))
def test_sender_that_is_cancelled_just_after_another_member_ends(turns: int, monkeypatch: pytest.MonkeyPatch) -> None:
    family, send = Family(), SubmitOperations._send

    @family.parent
    async def parent() -> list[bool]:
        branches = [asyncio.create_task(family.child.task(number).aresult()) for number in range(2)]
        await asyncio.sleep(1)
        branches[1].cancel()
        for _ in range(turns):
            await asyncio.sleep(0)
        branches[0].cancel()
        await asyncio.wait(branches)
        return [branch.cancelled() for branch in branches]

    def stop_node_first(*args: Any, **kwargs: Any) -> Any:
        monkeypatch.undo()
        nodes.kill(node)
        return send(*args, **kwargs)

    with cluster(1, lease=300) as nodes:
        nodes.use(family.app)
        handle, node = parent.submit(), nodes.leader
        monkeypatch.setattr(SubmitOperations, "_send", stop_node_first)
        nodes.worker(family.app)
        nodes.advance(3)
        nodes.restart(node)
        assert handle.result(timeout=120) == [True, True]
    assert not family.runs


@RUNTIMES
def test_cleanup_cancels_every_merged_child(runtime: str) -> None:
    family = Family(runtime)

    @family.parent
    async def parent() -> list[Any]:
        return await gather(family.child.options(delay=3600).task(number).aresult for number in range(20))

    with memory_broker() as broker:
        worker, handle = broker.run(family.app), parent.submit()
        broker.advance(1)
        worker.kill()  # Only the history lists the children now.
        handle.cancel()
        broker.advance(120)
        assert [task.state for task in broker.client.list(type="child").tasks] == ["cancelled"] * 20
