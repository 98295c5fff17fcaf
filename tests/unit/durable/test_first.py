"""``first`` returns the earliest candidate by log time, and every replay has the same winner."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from tq import App, Fatal, InvalidRequest, InvalidState, TaskFailed, first, sleep
from tq.testing import MemoryBroker, crash_at_each_step, memory_broker

pytestmark = pytest.mark.usefixtures("unchecked_histories")  # The plain tasks stand for those of earlier releases.

app = App()
approval = app.promise("approval", bool)


@pytest.fixture
def broker() -> Iterator[MemoryBroker]:
    with memory_broker(lease=3600) as broker, app.use(broker.client):
        yield broker


@app.task
def child(fails: bool = False) -> str:
    if fails:
        raise Fatal("no")
    return "child"


def candidates(child_s: float) -> list[Any]:
    return [timedelta(seconds=60), approval.task(key="k"), child.options(delay=child_s).task(), 90]


def race(child_s: float) -> list[Any]:
    winner = first(*candidates(child_s))
    sleep(200)
    return list(winner)


async def arace(child_s: float) -> list[Any]:
    winner = await first(*candidates(child_s))
    await sleep(200)
    return list(winner)


RACES: list[Any] = [
    app.task(name="plain")(race),
    app.durable_task(name="def")(race),
    app.durable_task(name="trio")(arace),
    app.durable_task(name="asyncio", runtime="asyncio")(arace),
]


@pytest.mark.parametrize("task", RACES, ids=lambda task: task.name)
@pytest.mark.parametrize(
    ("child_s", "answer_s", "expected"), [(0, 20, [2, "child"]), (500, 20, [1, True]), (500, 70, [0, None])]
)
def test_first_returns_the_earliest_candidate_whenever_a_worker_looks(
    broker: MemoryBroker, task: Any, child_s: int, answer_s: int, expected: list[Any]
) -> None:
    worker, handle = broker.worker(app), task.submit(child_s)
    broker.advance(8)
    assert handle.status().reason == "asleep"
    worker.stop()
    broker.advance(answer_s - 8)
    approval.complete("k", True)
    broker.advance(100 - answer_s)
    broker.worker(app)
    assert handle.result(timeout=300) == expected


@pytest.mark.slow
def test_first_survives_a_crash_at_each_step() -> None:
    crash_at_each_step(RACES[2], 500, answers={approval: True})


@app.durable_task
def races_a_failure() -> None:
    first(child.submit(fails=True), datetime(2100, 1, 1, tzinfo=UTC))


def test_first_raises_the_error_of_the_winner(broker: MemoryBroker) -> None:
    broker.worker(app)
    with pytest.raises(TaskFailed, match="Fatal"):
        races_a_failure.submit().result(timeout=10)


def test_cancellation_cascades_to_the_children_in_a_race(broker: MemoryBroker) -> None:
    broker.worker(app)
    handle = RACES[1].submit(500)
    broker.advance(8)
    handle.cancel()
    assert [task.state for task in broker.client.list(type=child.name).tasks] == ["cancelled"]
    assert approval.handle(key="k").status().state == "waiting"


@pytest.mark.parametrize("arguments", [(), ("60",), (True,), (datetime(2100, 1, 1),)])
def test_first_rejects_invalid_candidates(arguments: tuple[Any, ...]) -> None:
    with pytest.raises(InvalidRequest):
        first(*arguments)


def test_first_needs_a_task() -> None:
    with pytest.raises(InvalidState):
        first(1)
