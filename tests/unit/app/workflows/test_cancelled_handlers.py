"""Which cancelled error handlers a workflow's retry restores."""

import pytest

from tests.unit.app.shop import Shop
from tq import group

pytestmark = pytest.mark.roles(app="operator", reason="calls `retry`")


@pytest.mark.parametrize("is_group", [False, True])
@pytest.mark.parametrize(
    ("cancelled", "retried"),
    [
        ("handler", "original"),
        ("handler", "saved"),
        ("handler", "parent"),
        ("original", "saved"),
        ("saved", "original"),
        ("saved", "parent"),
    ],
)
def test_handler_is_restored_only_if_the_workflow_was_cancelled(cancelled, retried, is_group):
    shop = Shop()
    shop.broken = {"ship"}
    workflow = (group([shop.call("ship")]) if is_group else shop.call("ship")).on_failure(
        shop.work.options(tags=["refund"]), "refund", 0
    )
    parent = shop.returns(lambda: workflow)
    with shop.running():
        handle = (parent if retried == "parent" else workflow).submit()
        shop.advance(1)
        handles = {"handler": shop.find("refund"), "saved": shop.app.workflow(handle.id)}
        handles.get(cancelled, handle).cancel()
        if cancelled == "handler":  # Otherwise, the retry meets a step that is still stopping.
            shop.broker.run_until_done()
        handles.get(retried, handle).retry()
        shop.broker.run_until_done()
        assert ("refund" in shop.started_s) == (cancelled != "handler")


@pytest.mark.parametrize("is_group", [False, True])
@pytest.mark.parametrize("retried", ["original", "saved"])
@pytest.mark.parametrize(("cancelled", "after_s"), [("original", 10), ("saved", 10), ("original", 1)])
def test_any_handle_restores_the_handler_of_a_cancelled_workflow(cancelled, after_s, retried, is_group):
    with Shop().running() as shop:
        shop.broken = {"ship"}
        ship = group([shop.call("ship")]) if is_group else shop.call("ship")
        handle = ship.on_failure(shop.work.options(tags=["refund"], delay=60), "refund", 0).submit()
        handles = {"original": handle, "saved": shop.app.workflow(handle.id)}
        shop.advance(after_s)
        handles[cancelled].cancel(wait=60)
        handles[retried].retry()
        assert shop.find("refund").result() == "refund"


@pytest.mark.parametrize(("cancelled", "retried"), [("original", "saved"), ("saved", "original")])
def test_handler_is_restored_if_a_step_reached_its_deadline_while_stopping(cancelled, retried):
    with Shop().running() as shop:
        handle = shop.call("ship", deadline=2).on_failure(shop.work.options(tags=["refund"]), "refund", 0).submit()
        handles = {"original": handle, "saved": shop.app.workflow(handle.id)}
        shop.advance(1)
        assert handles[cancelled].cancel(wait=60) == "dead"
        handles[retried].retry()
        assert shop.find("refund").result() == "refund"


@pytest.mark.parametrize("is_group", [False, True])
@pytest.mark.parametrize(
    ("cancelled", "retried"), [("original", "original"), ("original", "saved"), ("saved", "saved")]
)
def test_handler_is_restored_after_a_cancelled_step_was_retried_by_its_id(cancelled, retried, is_group):
    with Shop().running() as shop:
        shop.broken = {"ship"}
        ship = group([shop.call("ship")]) if is_group else shop.call("ship")
        handle = ship.on_failure(shop.work.options(tags=["refund"]), "refund", 0).submit()
        handles = {"original": handle, "saved": shop.app.workflow(handle.id)}
        handles[cancelled].cancel(wait=60)
        shop.app.client.retry(handle.id)
        shop.advance(60)
        handles[retried].retry()
        assert shop.find("refund").result() == "refund"
