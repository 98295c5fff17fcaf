"""One bulk purge deletes a finished workflow whole, although its steps keep the results of earlier ones."""

import pytest

from tq import App, Fatal, group, limits
from tq.testing import memory_broker

pytestmark = pytest.mark.roles(app="operator", reason="purges tasks")

app = App()


@app.task(name="item", queue="items")
def item(number: int) -> int:
    return number


@app.task(name="total", queue="totals")
def total(numbers: list[int]) -> int:
    raise Fatal("broken")


@app.task(name="follow", queue="totals")
def follow(number: int) -> int:
    raise Fatal("broken")


def members():
    return group(item.task(number) for number in range(5))


SHAPES = {
    "group": lambda: members().then(total),
    "chain": lambda: item.task(1).then(follow).then(follow).then(follow),
    "two stages": lambda: members().then(total).then(follow),
    "nested": lambda: group([members().then(total), members().then(total)]).then(total),
}


@app.task(name="plan")
def plan(shape: str):
    return SHAPES[shape]()


@pytest.fixture(params=[2, limits.JOB_SLICE_TASKS], ids=["small slices", "one slice"])
def broker(request, monkeypatch):
    monkeypatch.setattr(limits, "JOB_SLICE_TASKS", request.param)
    with memory_broker() as broker:
        yield broker


@pytest.mark.parametrize("queues", ["default", "default items", "default items totals"])
@pytest.mark.parametrize("shape", SHAPES)
def test_cancelled_or_failed_workflow_is_purged_whole(broker, shape, queues):
    broker.run(app, queues=queues.split())
    handle = plan.submit(shape)
    broker.advance(5)
    if handle.status().state != "dead":
        handle.cancel()
    broker.advance(5)
    count = len(list(broker.client.list_all()))
    job = broker.client.purge_where()
    assert (job.done, job.failed, list(broker.client.list_all())) == (count, 0, [])


def test_results_that_a_remaining_task_needs_are_skipped_and_counted_once(broker):
    broker.run(app, queues=["items"])
    members().then(total).submit()
    broker.advance(5)
    item.submit(9)
    broker.advance(5)
    job = broker.client.purge_where()
    assert (job.done, job.failed) == (1, 5)
