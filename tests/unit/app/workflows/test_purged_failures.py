"""A retry is rejected if the failed parts were purged, and accepted while anything else can run."""

from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from tests.unit.app.shop import Shop
from tq import App, Fatal, InvalidState, group
from tq.statemachine.workflows import futile_retries
from tq.testing import memory_broker

pytestmark = pytest.mark.roles(app="operator", reason="retries and purges tasks")

SHAPES = {
    "group": lambda call, _rig: group([call(0), call(1), call(2)]),
    "group and step": lambda call, _rig: group([call(0), call(1), call(2)]).then(call(3)),
    "step and group": lambda call, _rig: call(0).then(group([call(1), call(2)])),
    "nested": lambda call, _rig: group([group([call(0), call(1)]), group([call(2)])]),
    "chains": lambda call, _rig: group([call(1).then(call(0)), call(2).then(call(3))]),
    "returned by a member": lambda _call, rig: group([rig.plan.task("group and step")]),
}
# The members of a group that a task waits for cannot be purged.
CASES = [*((shape, False) for shape in SHAPES), ("group and step", True), ("returned by a member", True)]
RETRIES = {
    "handle": lambda _rig, handle: handle.retry(),
    "workflow": lambda rig, handle: rig.app.workflow(handle.id).retry(),
}


@contextmanager
def failed(shape, *, is_returned, broken, purged):
    """Yield a rig and the handle of a workflow that has failed. Nothing is broken any more."""
    rig = SimpleNamespace(app=App(), runs=[], broken=broken)

    @rig.app.task(name="work")
    def work(number: int) -> int:
        rig.runs.append(number)
        if number in rig.broken:
            raise Fatal("broken")
        return number

    def build(shape: str):
        return SHAPES[shape](lambda number: work.options(tags=[f"n{number}"]).task(number), rig)

    rig.plan = rig.app.task(name="plan")(build)
    with memory_broker() as rig.broker:
        rig.broker.run(rig.app)
        handle = rig.plan.submit(shape) if is_returned else build(shape).submit()
        rig.broker.run_until_done()
        for number in purged:
            (task,) = rig.broker.client.list_all(tag=f"n{number}")
            rig.broker.client.purge(task.id)
        rig.broken, rig.runs = [], []
        yield rig, handle


@pytest.mark.parametrize(("shape", "is_returned"), CASES)
@pytest.mark.parametrize("retry", RETRIES)
def test_retry_is_rejected_if_every_failed_member_was_purged(shape, is_returned, retry):
    with failed(shape, is_returned=is_returned, broken=[1], purged=[1]) as (rig, handle):
        with pytest.raises(InvalidState):
            RETRIES[retry](rig, handle)
        rig.broker.run_until_done()
        assert rig.runs == []


@pytest.mark.parametrize(("shape", "is_returned"), CASES)
def test_retry_still_reruns_the_other_failed_members(shape, is_returned):
    with failed(shape, is_returned=is_returned, broken=[1, 2], purged=[1]) as (rig, handle):
        rig.app.workflow(handle.id).retry()
        rig.broker.run_until_done()
        assert rig.runs[0] == 2


def test_group_that_is_too_large_to_search_is_rejected_too(monkeypatch):
    monkeypatch.setattr(futile_retries, "VISITS_MAX", 1)
    with failed("group", is_returned=False, broken=[2], purged=[2]) as (_rig, handle), pytest.raises(InvalidState):
        handle.retry()


ORDERS = {
    "returned": lambda order, call: order.task(),
    "in a chain": lambda order, call: order.task().then(call("last")),
    "in a group": lambda order, call: group([order.task(), call("other")]),
}


@pytest.mark.parametrize("shape", ORDERS)
@pytest.mark.parametrize("retry", [*RETRIES, "filter"])
def test_retry_never_submits_a_returned_workflow_again_after_a_purge(shape, retry):
    shop = Shop()
    order = shop.returns(lambda: shop.call("charge").then(shop.call("ship")).then(shop.call("mail")))
    with shop.running():
        shop.broken = {"ship"}
        handle = ORDERS[shape](order, shop.call).submit()
        shop.broker.run_until_done()
        shop.client.purge(shop.find("ship").id)
        shop.broken = set()
        if retry == "filter":
            shop.client.retry_where(state="dead")
        else:
            with pytest.raises(InvalidState, match="tq run-again"):
                RETRIES[retry](shop, handle)
        shop.broker.run_until_done()
        assert len(list(shop.client.list_all(tag="charge"))) == 1
        (dead,) = shop.client.list_all(type="returns")
        assert shop.client.wait(shop.client.run_again(dead.id).id).state == "completed"
