"""Tests for listing durable tasks and resolving paused ones, with real workers on the in-memory broker."""

from collections.abc import Iterator
from typing import Any

import pytest

from tq import App, Conflict, InvalidRequest, InvalidState, sleep, step
from tq.testing import MemoryBroker, memory_broker

DAY = 86_400
app = App()
approval = app.promise("approval", bool)
effects: list[str] = []
deployed: list[tuple[str, int]] = []
"""The steps that ``bill`` calls before it sleeps, with their arguments. A test changes them to simulate a deploy."""


def make_step(name: str) -> Any:
    async def run(amount: int) -> int:
        effects.append(name)
        return amount

    return step(name=name)(run)


STEPS = {name: make_step(name) for name in ("charge", "check", "pay", "ship")}


@app.durable_task
async def bill(order: int) -> list[int]:
    results = [await STEPS[name](amount) for name, amount in deployed]
    await sleep(DAY)
    return [*results, await STEPS["ship"](order)]


@app.durable_task
async def review() -> bool:
    return await approval.task()


@pytest.fixture
def broker() -> Iterator[MemoryBroker]:
    effects.clear()
    deployed[:] = [("charge", 5)]
    with memory_broker() as broker:
        broker.run(app)
        yield broker


def pause(broker: MemoryBroker, count: int, *steps: tuple[str, int]) -> list[Any]:
    """Start tasks, deploy other steps while they sleep, and let them pause."""
    handles = [bill.submit(order) for order in range(count)]
    broker.advance(60)
    deployed[:] = steps
    broker.advance(DAY - 45)
    return handles


def test_paused_task_is_reported_and_continues_once_the_code_is_fixed(broker: MemoryBroker) -> None:
    (handle,) = pause(broker, 1, ("pay", 5))
    info = broker.client.get(handle.id)
    assert (info.state, info.reason, info.attempt, info.durable_status) == ("waiting", "diverged", 0, "paused")
    assert info.divergence is not None
    assert (info.divergence.recorded, info.divergence.held) == ("charge", ("pay",))
    assert info.divergence.message in broker.client.explain(handle.id).why
    assert [(queue.diverged, queue.length) for queue in broker.client.queues()] == [(1, 0)]
    broker.advance(3_600)
    deployed[:] = [("charge", 5)]
    assert (handle.result(timeout=3_600), effects) == ([5, 0], ["charge", "ship"])
    assert [queue.diverged for queue in broker.client.queues()] == [0]


@pytest.mark.parametrize(
    ("steps", "action", "result", "new_effects"),
    [
        ([("charge", 6)], "use-recorded", [5], []),
        ([("pay", 5)], "use-recorded", [5], []),
        ([("check", 1), ("charge", 5)], "run-new", [1, 5], ["check"]),
        ([], "skip", [], []),
    ],
)
def test_resolution_continues_the_task_and_survives_a_rerun(
    broker: MemoryBroker, steps: list[tuple[str, int]], action: Any, result: list[int], new_effects: list[str]
) -> None:
    (handle,) = pause(broker, 1, *steps)
    assert broker.client.resolve(handle.id, action).ids == [handle.id]
    assert (handle.result(timeout=600), effects) == ([*result, 0], ["charge", *new_effects, "ship"])
    again = broker.client.run_again(handle.id, broker.client.steps(handle.id).steps[-1].key)
    assert bill.handle(again.id).result(timeout=600) == [*result, 0]
    assert effects == ["charge", *new_effects, "ship", "ship"]


@pytest.mark.parametrize("action", ["run-new", "skip"])
def test_resolution_that_repeats_a_step_needs_confirmation(broker: MemoryBroker, action: Any) -> None:
    (handle,) = pause(broker, 1, ("charge", 6))
    with pytest.raises(Conflict) as rejection:
        broker.client.resolve(handle.id, action)
    broker.advance(5)
    assert (rejection.value.detail["field"], effects) == ("allow_repeat", ["charge"])
    broker.client.resolve(handle.id, action, allow_repeat=True)
    broker.advance(60)
    assert effects.count("charge") == (2 if action == "run-new" else 1)  # After a skip, the sleep is still unmatched.
    assert broker.client.audit(what="tasks.resolve")[0].facts["allow_repeat"]


def test_running_a_call_as_new_is_rejected_if_a_later_record_has_its_name(broker: MemoryBroker) -> None:
    deployed[:] = [("check", 1), ("charge", 5)]
    (handle,) = pause(broker, 1, ("charge", 6))
    divergence = broker.client.get(handle.id).divergence
    assert divergence is not None
    assert (divergence.recorded, divergence.may_repeat) == ("check", ("charge",))
    with pytest.raises(Conflict):
        broker.client.resolve(handle.id, "run-new")
    broker.client.resolve(handle.id, "skip")


def test_resolution_can_cover_all_tasks_with_the_same_divergence(broker: MemoryBroker) -> None:
    deployed[:] = [("check", 1)]
    other = bill.submit(9)
    broker.advance(1)
    deployed[:] = [("charge", 5)]
    handles = pause(broker, 3, ("charge", 6))
    resolved = broker.client.resolve(handles[1].id, "use-recorded", all_alike=True)
    assert (sorted(resolved.ids), resolved.rejected) == (sorted(handle.id for handle in handles), {})
    assert [handle.result(timeout=600) for handle in handles] == [[5, 0], [5, 1], [5, 2]]
    assert [task.id for task in broker.client.durable_tasks("paused").tasks] == [other.id]
    assert [row.facts["tasks"] for row in broker.client.audit(what="tasks.resolve")] == [2, 1]


def test_resolution_that_does_not_fit_is_rejected(broker: MemoryBroker) -> None:
    (handle,) = pause(broker, 1, ("pay", 5))
    with pytest.raises(InvalidRequest):
        broker.client.resolve(handle.id, "run-new", call="check")
    with pytest.raises(Conflict):
        broker.client.resolve(handle.id, "skip", position=7)
    with pytest.raises(InvalidState):
        broker.client.resolve(review.submit().id, "skip")


def test_durable_tasks_are_listed_and_counted_by_status(broker: MemoryBroker) -> None:
    (paused,) = pause(broker, 1, ("pay", 5))
    sleeping = [bill.submit(order).id for order in range(3)]
    reviewed = review.submit()
    broker.advance(10)
    page = broker.client.durable_tasks("sleeping", limit=2, counts=True)
    assert {status: count for status, count in (page.counts or {}).items() if count} == {
        "sleeping": 3,
        "approval": 1,
        "paused": 1,
    }
    rest = broker.client.durable_tasks("sleeping", limit=2, cursor=page.cursor)
    assert ([task.id for task in (*page.tasks, *rest.tasks)], rest.cursor) == (sleeping[::-1], None)
    assert [task.id for task in broker.client.durable_tasks(type=review.name).tasks] == [reviewed.id]
    assert [task.id for task in broker.client.durable_tasks("paused").tasks] == [paused.id]
