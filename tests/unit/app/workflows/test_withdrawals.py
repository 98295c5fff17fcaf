"""A retry restarts a task that was cancelled on its own only if it names that task, or selects the state."""

from contextlib import nullcontext

import pytest

from tests.unit.app.shop import Shop
from tq import InvalidState, Unique, group
from tq.statemachine.table_scan import scan
from tq.store import keys
from tq.store.tables import Table

pytestmark = pytest.mark.roles(app="operator", reason="calls `retry`")

CANCELLATIONS = {
    "by ID": lambda shop: shop.find("mail").cancel(),
    "by key": lambda shop: shop.client.cancel(Unique("mail")),
    "by filter": lambda shop: shop.client.cancel_where(tag="mail"),
}


def states(shop, *names):
    shop.broker.run_until_done()
    return [shop.find(name).status().state for name in names]


def campaign(shop, failed="stop"):
    return group([shop.call("mail", unique="mail"), shop.call("bad")], failed=failed)


@pytest.mark.parametrize("cancellation", CANCELLATIONS)
@pytest.mark.parametrize("way", ["handle", "saved", "group ID", "returns", "awaits", "filter"])
def test_retry_leaves_a_withdrawn_member_and_restarts_the_others(cancellation, way):
    shop = Shop()
    parents = {"returns": shop.returns, "awaits": shop.awaits}
    start = parents[way](lambda: campaign(shop)) if way in parents else campaign(shop)
    with shop.running():
        shop.broken = {"bad"}
        handle = start.submit()
        shop.advance(1)
        CANCELLATIONS[cancellation](shop)
        assert states(shop, "mail", "bad") == ["cancelled", "dead"]
        shop.broken = set()
        retries = {
            "saved": lambda: shop.app.workflow(handle.id).retry(),
            "group ID": lambda: shop.client.retry(handle.id),
            "filter": lambda: shop.client.retry_where(queue="default"),
        }
        retries.get(way, handle.retry)()
        assert states(shop, "mail", "bad") == ["cancelled", "completed"]


@pytest.mark.parametrize("is_withdrawn", [False, True])
@pytest.mark.parametrize("cause", ["shared last step", "purged step"])
def test_handle_that_cannot_find_its_record_leaves_a_withdrawn_step(cause, is_withdrawn):
    with Shop().running() as shop:
        last = shop.call("log", unique="log")
        handle = shop.call("charge").then(shop.call("mail", delay=60)).then(last).submit()
        shop.advance(10)
        if cause == "purged step":
            shop.client.purge(shop.find("charge").id)
        else:
            shop.call("other").then(last).submit()
        if is_withdrawn:
            shop.find("mail").cancel()
        handle.cancel()
        with pytest.raises(InvalidState, match="on its own") if is_withdrawn else nullcontext():
            handle.retry()
        assert states(shop, "mail") == ["cancelled" if is_withdrawn else "completed"]


@pytest.mark.parametrize("way", ["ID", "state"])
def test_retry_that_selects_a_withdrawn_task_resumes_its_workflow(way):
    with Shop().running() as shop:
        handle = shop.call("charge").then(shop.call("mail")).then(shop.call("log")).submit()
        shop.find("mail").cancel()
        shop.broker.run_until_done()
        if way == "ID":
            shop.find("mail").retry()
        else:
            shop.client.retry_where(state="cancelled")
        assert handle.result() == "log"


@pytest.mark.parametrize("withdrawn", ["charge", "mail", "log"])
@pytest.mark.parametrize("way", ["handle", "saved", "returns"])
def test_retry_is_rejected_if_the_workflow_needs_a_withdrawn_step(withdrawn, way):
    shop = Shop()
    chain = shop.call("charge").then(shop.call("mail")).then(shop.call("log"))
    start = shop.returns(lambda: chain) if way == "returns" else chain
    with shop.running():
        handle = start.submit()
        shop.advance(1)
        shop.find(withdrawn).cancel()
        before = states(shop, "charge", "mail", "log")
        with pytest.raises(InvalidState, match=shop.find(withdrawn).id.replace("-", "")):
            (shop.app.workflow(handle.id) if way == "saved" else handle).retry()
        assert states(shop, "charge", "mail", "log") == before


@pytest.mark.parametrize("is_own", [True, False])
def test_retried_durable_task_leaves_the_withdrawn_task_that_it_has_awaited(is_own):
    shop, others = Shop(), []
    parent = shop.awaits(lambda: shop.call("mail") if is_own else others[0])
    with shop.running():
        others += [] if is_own else [shop.call("mail").submit()]
        handle = parent.submit()
        shop.advance(1)
        shop.find("mail").cancel()
        shop.broker.run_until_done()
        handle.retry()
        assert states(shop, "mail") == ["cancelled"]
        shop.find("mail").retry()
        shop.broker.run_until_done()
        handle.retry()
        assert handle.result() == "mail"


@pytest.mark.parametrize("is_group", [False, True])
@pytest.mark.parametrize("cancelled", ["workflow", "parent"])
def test_retried_durable_task_resumes_its_workflow_only_if_that_was_cancelled_with_it(is_group, cancelled):
    shop = Shop()
    parent = shop.awaits(lambda: group([shop.call("log")]) if is_group else shop.call("mail").then(shop.call("log")))
    with shop.running():
        handle = parent.submit()
        shop.advance(1)
        log = shop.find("log").status()
        workflow = shop.app.workflow(log.group or log.id)
        (workflow if cancelled == "workflow" else handle).cancel()
        shop.broker.run_until_done()
        handle.retry()
        assert states(shop, "log") == ["cancelled" if cancelled == "workflow" else "completed"]


@pytest.mark.parametrize("way", ["handle", "returns", "awaits"])
def test_withdrawal_outlasts_the_cancellation_of_the_whole_workflow(way):
    shop = Shop()
    chord = campaign(shop, "skip").then(shop.work.options(tags=["log"]).task("log", 0))
    start = chord if way == "handle" else getattr(shop, way)(lambda: chord)
    with shop.running():
        handle = start.submit()
        shop.advance(1)
        shop.find("mail").cancel()
        handle.cancel()
        shop.broker.run_until_done()
        handle.retry()
        assert states(shop, "mail", "bad", "log") == ["cancelled", "completed", "completed"]


def test_task_stays_withdrawn_if_its_deadline_ends_it_before_it_has_stopped():
    with Shop().running() as shop:
        handle = group([shop.call("mail", deadline=2), shop.call("bad")]).submit()
        shop.broken = {"bad"}
        shop.advance(1)
        assert shop.find("mail").cancel(wait=60) == "dead"
        shop.broker.run_until_done()
        fence = shop.find("mail").status().fence
        handle.retry()
        shop.client.retry_where(state="dead")
        shop.broker.run_until_done()
        assert shop.find("mail").status().fence == fence


def test_withdrawn_inner_group_is_restarted_only_by_its_own_id():
    with Shop().running() as shop:
        shop.broken = {"bad"}
        handle = group([group([shop.call("mail")]), shop.call("bad")]).submit()
        inner = shop.find("mail").status().group
        shop.client.cancel(inner)
        shop.broker.run_until_done()
        shop.broken = set()
        handle.retry()
        assert states(shop, "mail", "bad") == ["cancelled", "completed"]
        shop.client.retry(inner)
        assert handle.result() == [["mail"], "bad"]


@pytest.mark.parametrize("is_group", [False, True])
@pytest.mark.parametrize("way", ["handle", "saved"])
def test_retry_of_a_workflow_with_one_part_names_that_part(is_group, way):
    with Shop().running() as shop:
        handle = (group([shop.call("mail")]) if is_group else shop.call("mail")).submit()
        shop.client.cancel(handle.id, wait=60)
        (shop.app.workflow(handle.id) if way == "saved" else handle).retry()
        assert states(shop, "mail") == ["completed"]


def test_retry_by_id_ends_the_withdrawal():
    with Shop().running() as shop:
        shop.broken = {"mail"}
        handle = group([shop.call("mail")]).submit()
        shop.find("mail").cancel(wait=60)
        shop.find("mail").retry()
        assert states(shop, "mail") == ["dead"]
        shop.broken = set()
        handle.retry()
        assert handle.result() == ["mail"]


@pytest.mark.parametrize("way", ["ID", "filter"])
def test_purge_deletes_the_record(way):
    with Shop().running() as shop:
        ids = [shop.call("mail").submit().id, group([shop.call("log")]).submit().id]
        for id in ids:
            shop.client.cancel(id, wait=60)
        runtime = shop.broker._runtime
        assert len(list(scan(runtime.broker(runtime.leader()).txn, Table.KEYS, keys.withdrawn()))) == 2
        if way == "ID":
            shop.client.purge_many(ids)
        else:
            shop.advance(60 * 86_400)
        assert not list(scan(runtime.broker(runtime.leader()).txn, Table.KEYS, keys.withdrawn()))
