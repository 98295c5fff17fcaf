"""An error handler runs for each failure, also after a retry."""

import pytest

from tests.unit.app.shop import ONCE, WORK_S, Shop
from tq import After, current, group, limits, step
from tq.statemachine.table_scan import scan
from tq.store import keys
from tq.store.tables import Table

pytestmark = pytest.mark.roles(app="operator", reason="calls `retry`")


class AlertingShop(Shop):
    """A shop whose task "a" fails, and whose handler ``alert`` records each run's ID in a step."""

    def __init__(self):
        super().__init__()
        self.broken, self.alerts = {"a"}, []
        send = step(name="send")(lambda: self.alerts.append(current().id))
        self.alert = self.app.task(name="alert", retry=ONCE)(lambda: send())

    def settle(self):
        self.broker.run_until_done()


SHAPES = {
    "task": lambda shop: shop.call("a").on_failure(shop.alert),
    "chain": lambda shop: shop.call("a").then(shop.call("b")).on_failure(shop.alert),
    "inside a chain": lambda shop: shop.call("a").on_failure(shop.alert).then(shop.call("b")),
    "group": lambda shop: group([shop.call("a"), shop.call("b")]).on_failure(shop.alert),
    "chord": lambda shop: group([shop.call("a")]).then(shop.call("b")).on_failure(shop.alert),
    "member": lambda shop: group([shop.call("a").on_failure(shop.alert), shop.call("b")]),
    "nested group": lambda shop: group([group([shop.call("a")]).on_failure(shop.alert)]),
    "keyed handler": lambda shop: shop.call("a").on_failure(shop.alert.options(unique="u", idempotency_key="i")),
}
RETRIES = {
    "handle": lambda shop, handle: handle.retry(),
    "saved ID": lambda shop, handle: shop.app.workflow(handle.id).retry(),
    "failed task": lambda shop, handle: shop.find("a").retry(),
    "filter": lambda shop, handle: shop.client.retry_where(state="dead"),
}


@pytest.mark.parametrize("build", SHAPES.values(), ids=SHAPES)
@pytest.mark.parametrize("retry", RETRIES.values(), ids=RETRIES)
def test_each_failure_runs_the_handler_under_a_new_id(build, retry):
    with AlertingShop().running() as shop:
        handle = build(shop).submit()
        for count in (1, 2, 3):
            shop.settle()
            assert len(shop.alerts) == len(set(shop.alerts)) == count
            retry(shop, handle)
        shop.broken = set()
        assert handle.result() in ("a", "b", ["a", "b"], [["a"]])
        shop.settle()
        assert len(shop.alerts) == 3


@pytest.mark.parametrize("way", ["returned", "awaited", "idempotency key", "alone"])
def test_handler_runs_again_however_the_workflow_was_submitted_or_retried(way):
    shop = AlertingShop()
    workflow = SHAPES["task"](shop)
    parents = {"returned": shop.returns(lambda: workflow), "awaited": shop.awaits(lambda: workflow)}
    with shop.running():
        handle = parents[way].submit() if way in parents else workflow.submit(idempotency_key="k")
        shop.settle()
        shop.client.retry(handle.id, alone=way == "alone")
        shop.settle()
        assert len(shop.alerts) == 2
        assert way in parents or workflow.submit(idempotency_key="k").id == handle.id


@pytest.mark.parametrize("delay_s", [0, 60], ids=["running", "scheduled"])
def test_failure_during_an_unfinished_handler_is_handled_too(delay_s):
    with AlertingShop().running() as shop:
        handle = shop.call("a").on_failure(shop.work.options(tags=["slow"], delay=delay_s), "slow", 0).submit()
        shop.advance(WORK_S + 1)
        handle.retry()
        shop.settle()
        assert [task.state for task in shop.client.list_all(tag="slow")] == ["completed"] * 2


@pytest.mark.parametrize("shape", ["task", "group", "member", "shared last step"])
def test_new_handler_is_cancelled_and_restored_with_its_workflow(shape):
    with AlertingShop().running() as shop:
        if shape in SHAPES:
            handle = SHAPES[shape](shop).submit()
        else:
            shop.call("a", unique="a").submit()
            handle = shop.call("a", unique="a").on_failure(shop.alert).submit()
        shop.settle()
        handle.retry()
        shop.advance(1)
        handle.cancel()
        shop.settle()
        assert len(shop.alerts) == 1
        handle.retry()
        shop.settle()
        assert len(shop.alerts) == 2


def test_handler_is_retained_as_long_as_the_failed_step():
    with AlertingShop().running() as shop:
        shop.client.set_queue("alerts", finished_keep=60)
        handle = shop.call("a").on_failure(shop.alert.options(queue="alerts")).submit()
        shop.broker.worker(shop.app, queues=["alerts"])
        for count in (1, 2):
            shop.advance(600)
            assert len(shop.alerts) == count
            handle.retry()
        shop.settle()
        shop.client.purge_where(type="alert")
        runtime = shop.broker._runtime
        assert not list(scan(runtime.broker(runtime.leader()).txn, Table.KEYS, keys.released_handlers(b"")))


def test_ordinary_dependency_on_a_failure_is_resolved_once():
    with AlertingShop().running() as shop:
        handle = shop.call("a").submit()
        shop.alert.options(depends_on=[After(handle.id, "failure")]).submit()
        shop.settle()
        handle.retry()
        shop.settle()
        assert len(shop.alerts) == 1


@pytest.mark.parametrize("is_returned", [False, True])
@pytest.mark.parametrize("shape", ["chord", "member"])
def test_handler_of_a_workflow_with_several_requests_runs_again(shape, is_returned, monkeypatch):
    monkeypatch.setattr(limits, "BATCH_TASKS_MAX", 2)
    shop = AlertingShop()
    shop.alert = shop.app.task(name="stepless_alert")(lambda: shop.alerts.append(current().id))
    workflow = SHAPES[shape](shop)
    parent = shop.returns(lambda: workflow)
    with shop.running():
        handle = (parent if is_returned else workflow).submit()
        for count in (1, 2, 3):
            shop.settle()
            assert len(shop.alerts) == count
            handle.retry()
