"""No task of a group or workflow starts after its cancellation has returned, however many log entries that takes."""

import pytest

from tests.unit.app.shop import ONCE, Shop
from tq import group, limits

pytestmark = pytest.mark.roles(app="operator", reason="cancels with a filter")
SIZE = 40


@pytest.fixture
def shop(monkeypatch):
    monkeypatch.setattr(limits, "DEPENDENTS_SLICE", limits.GROUP_WORK_COST)  # Each log entry cancels one task.
    return Shop()


def members(shop, prefix="", size=SIZE, **options):
    return group(shop.call(f"{prefix}{number}", 0, **options) for number in range(size))


def long_chain(shop):
    workflow = members(shop, size=12)
    for number in range(SIZE):
        workflow = workflow.then(shop.call(f"step {number}"))
    return workflow


def parent(shop, build, name="parent", declare="task", **options):
    return getattr(shop.app, declare)(name=name, retry=ONCE, **options)(lambda: build())


def nested_parents(shop):
    inner = parent(shop, lambda: members(shop), "inner")
    return parent(shop, lambda: group([inner.task()]))


SHAPES = {
    "group": members,
    "nested groups": lambda shop: group(members(shop, prefix, SIZE // 2) for prefix in "ab"),
    "chord": lambda shop: members(shop).then(shop.call("last")),
    "long chain": long_chain,
    "returned": lambda shop: parent(shop, lambda: members(shop)),
    "returned by a member": nested_parents,
    "awaited": lambda shop: parent(shop, lambda: members(shop).result(), declare="durable_task"),
    "awaited without a cleanup": lambda shop: parent(
        shop, lambda: members(shop).result(), declare="durable_task", wait_for_cleanup=False
    ),
}
WAYS = {
    "handle": lambda shop, handle: handle.cancel(),
    "saved ID": lambda shop, handle: shop.client.cancel_workflow(handle.id),
    "ID": lambda shop, handle: shop.client.cancel(handle.id),
    "filter": lambda shop, handle: shop.client.cancel_where(type="parent"),
}
CASES = [
    *[(shape, "handle") for shape in SHAPES],
    *[(shape, "saved ID") for shape in ("group", "chord", "returned", "returned by a member")],
    *[(shape, "ID") for shape in ("group", "nested groups", "returned")],
    ("returned", "filter"),
    ("awaited", "filter"),
]


def list_queued(shop, **filters):
    return list(shop.client.list_all(type="work", state=["waiting", "scheduled", "pending"], **filters))


@pytest.mark.parametrize(("shape", "way"), CASES)
def test_cancellation_returns_after_it_has_reached_every_task(shop, shape, way):
    workflow = SHAPES[shape](shop)
    with shop.running():
        handle = workflow.submit()
        shop.advance(4)
        assert len(list_queued(shop)) > SIZE // 2
        WAYS[way](shop, handle)
        started = set(shop.started_s)
        assert not list_queued(shop)
        shop.broker.run_until_done()
        assert set(shop.started_s) == started


@pytest.mark.parametrize("shape", ["task", "group", "returned"])
def test_caller_does_not_wait_for_another_cancellation(shop, shape, monkeypatch):
    own = {"task": shop.call("own"), "group": members(shop, size=2)}
    own["returned"] = parent(shop, lambda: own["group"])
    with shop.running():
        other, handle = members(shop, "other", 10 * SIZE, queue="idle").submit(), own[shape].submit()
        shop.advance(4)
        with monkeypatch.context() as patch:
            patch.setattr("tq.client.operations.tasks.wait_for_cancellation", lambda *_: ())
            shop.client.cancel(other.id)
        shop.client.cancel(handle.id)
        assert list_queued(shop, queue="idle")


def test_cancellation_covers_a_workflow_whose_tasks_are_still_being_created(shop, monkeypatch):
    monkeypatch.setattr(limits, "BATCH_TASKS_MAX", 4)
    returns = parent(shop, lambda: members(shop))
    with shop.running():
        shop.client.set_queue("default", max_length=SIZE // 2)
        handle = returns.submit()
        shop.advance(1)
        assert 0 < len(list(shop.client.list_all(type="work"))) < SIZE
        handle.cancel()
        started = set(shop.started_s)
        shop.broker.run_until_done()
        assert set(shop.started_s) == started
