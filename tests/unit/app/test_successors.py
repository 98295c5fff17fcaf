"""A submission whose unique key belonged to a cancelled task that is still stopping."""

import pytest

from tests.unit.app.shop import Shop
from tq import InvalidRequest, InvalidState, TaskFailed, Unique, WaitTimeout, group, limits, step


def start_and_cancel(shop, workflow):
    handle = workflow.submit()
    shop.advance(1)
    handle.cancel()
    return handle


@pytest.mark.parametrize("options", [{}, {"delay": 1}, {"expires_in": 1}, {"deadline": 6}, {"order_key": "o"}], ids=str)
def test_successor_starts_when_its_predecessor_has_stopped(options):
    with Shop().running() as shop:
        old = start_and_cancel(shop, shop.call("old", unique="k"))
        new = shop.call("new", unique="k", **options).submit()
        assert shop.call("duplicate", unique="k").submit().id == new.id
        shop.advance(2)
        assert new.explain().facts["predecessor"] == old.id
        assert new.result() == "new"
        assert 0 <= shop.started_s["new"] - shop.stopped_s["old"] < 0.5


def test_successor_waits_for_a_handler_that_outlasts_the_grace_period():
    with Shop().running() as shop:
        start_and_cancel(shop, shop.call("old", stop_s=14, unique="k"))
        assert shop.call("new", unique="k").result() == "new"
        assert 15 <= shop.started_s["new"] < 15.5


def test_successor_keeps_its_position_under_an_order_key():
    with Shop().running() as shop:
        start_and_cancel(shop, shop.call("old", unique="k"))
        for name, unique in [("first", None), ("second", "k"), ("third", None)]:
            shop.call(name, unique=unique, order_key="o").submit()
        shop.broker.run_until_done()
        assert shop.started_s == pytest.approx({"old": 0, "first": 1, "second": 6, "third": 11}, abs=0.5)


@pytest.mark.parametrize("is_group", [False, True])
def test_returned_workflow_waits_without_using_its_tasks_timeout(is_group):
    shop = Shop()
    call = shop.call("a", unique="k")
    parent = shop.returns(lambda: group([call], failed="skip") if is_group else call, timeout=1)
    with shop.running():
        start_and_cancel(shop, parent.task())
        assert parent.submit().result() == (["a"] if is_group else "a")
        assert shop.started_s["a"] >= shop.stopped_s["a"]


@pytest.mark.parametrize("key", [{"idempotency_key": "k"}, {"unique": Unique("k", seconds=60)}], ids=str)
def test_other_keys_keep_referring_to_the_cancelled_task(key):
    with Shop().running() as shop:
        old = start_and_cancel(shop, shop.call("a", **key))
        assert shop.call("a", **key).submit().id == old.id


@pytest.mark.parametrize("is_by_id", [False, True])
@pytest.mark.parametrize("is_group", [False, True])
def test_cancelling_a_successor_waits_for_its_predecessor(is_group, is_by_id):
    with Shop().running() as shop:
        start_and_cancel(shop, shop.call("old", unique="k"))
        call = shop.call("new", unique="k")
        handle = (group([call]) if is_group else call).submit()
        handle = shop.app.workflow(handle.id) if is_by_id else handle
        with pytest.raises(WaitTimeout):
            handle.cancel(wait=1)
        assert handle.cancel(wait=60) == "cancelled"
        assert list(shop.started_s) == list(shop.stopped_s) == ["old"]


def test_update_neither_ends_a_successors_wait_nor_blocks_its_order_key():
    with Shop().running() as shop:
        start_and_cancel(shop, shop.call("old", unique="k"))
        new = shop.call("new", unique="k", order_key="o").submit()
        with pytest.raises(InvalidState):
            shop.client.update(new.id, delay=60)
        assert shop.client.update(Unique("k"), delay=0) == "scheduled"
        assert new.result() == "new"
        assert 0 <= shop.started_s["new"] - shop.stopped_s["old"] < 0.5


def test_signal_reaches_the_stopping_task_until_it_has_a_successor():
    shop = Shop()
    item = shop.app.signal("item", str)

    @shop.app.durable_task(name="cart", unique="k", runtime="trio")
    async def cart() -> list[str]:
        await step(shop.work.function, name="open")("open", 3)
        return [await item.areceive(), await item.areceive()]

    with shop.running():
        old = start_and_cancel(shop, cart.task())
        assert item.send(Unique("k"), "a").id == old.id
        new = item.send_with_start(cart.task(), "b")
        item.send(Unique("k"), "c")
        assert new.result() == ["b", "c"]


def chord(shop, key, names="ab", failed="skip"):
    return group([shop.call(name, **{key: name}) for name in names], failed=failed).then(shop.call("publish"))


@pytest.mark.parametrize("pause_s", [0, 4])
@pytest.mark.parametrize("failed", ["skip", "keep"])
@pytest.mark.parametrize("names", ["ab", "ba"])
def test_step_after_a_cancelled_tolerant_group_is_rejected(pause_s, failed, names):
    with Shop().running() as shop:
        start_and_cancel(shop, chord(shop, "idempotency_key"))
        shop.advance(pause_s)
        with pytest.raises(InvalidRequest):
            chord(shop, "idempotency_key", names, failed).submit()
        shop.broker.run_until_done()
        assert "publish" not in shop.started_s


def test_cancelled_tolerant_group_with_unique_keys_can_be_submitted_again():
    with Shop().running() as shop:
        start_and_cancel(shop, chord(shop, "unique"))
        assert chord(shop, "unique").submit().result() == "publish"


@pytest.mark.roles(app="operator", reason="calls `retry`")
def test_durable_task_pauses_until_the_cancelled_group_is_retried():
    shop = Shop()
    parent = shop.awaits(lambda: chord(shop, "idempotency_key"))
    with shop.running():
        old = start_and_cancel(shop, chord(shop, "idempotency_key"))
        handle = parent.submit()
        shop.advance(60)
        assert (handle.status().reason, "publish" in shop.started_s) == ("diverged", False)
        old.retry()
        assert handle.result() == "publish"


KEYED_GROUPS = {
    "skip": lambda shop, a: group([a, shop.call("b")], failed="skip").then(shop.call("publish")),
    "keep": lambda shop, a: group([a, shop.call("b")], failed="keep").then(shop.call("publish")),
    "strict": lambda shop, a: group([a, shop.call("b")]).then(shop.call("publish")),
    "last step": lambda shop, a: group([a, shop.call("b")], failed="skip"),
    "nested": lambda shop, a: group([group([a], failed="skip")], failed="skip").then(shop.call("publish")),
    "in a member's chain": lambda shop, a: group([a.then(shop.call("b"))], failed="skip").then(shop.call("publish")),
}


@pytest.mark.parametrize("build", KEYED_GROUPS.values(), ids=KEYED_GROUPS)
@pytest.mark.parametrize("key", [{"idempotency_key": "a"}, {"id": "0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90"}], ids=str)
@pytest.mark.parametrize("pause_s", [0, 4], ids=["stopping", "cancelled"])
def test_cancelled_task_cannot_join_a_group(build, key, pause_s):
    with Shop().running() as shop:
        old = start_and_cancel(shop, shop.call("a", **key))
        shop.advance(pause_s)
        with pytest.raises(InvalidRequest):
            build(shop, shop.call("a", **key)).submit()
        assert [task.id for task in shop.client.list_all()] == [old.id]


@pytest.mark.roles(app="operator", reason="calls `retry`")
def test_durable_task_pauses_until_the_cancelled_member_is_retried():
    shop = Shop()
    parent = shop.awaits(lambda: chord(shop, "idempotency_key"))
    with shop.running():
        old = start_and_cancel(shop, shop.call("a", idempotency_key="a"))
        handle = parent.submit()
        shop.advance(60)
        assert (handle.status().reason, "publish" in shop.started_s) == ("diverged", False)
        old.retry()
        assert handle.result() == "publish"


@pytest.mark.parametrize("is_returned", [False, True])
def test_cancelled_task_in_a_later_request_stops_the_whole_workflow(is_returned, monkeypatch):
    monkeypatch.setattr(limits, "BATCH_TASKS_MAX", 2)
    shop = Shop()
    parent = shop.returns(lambda: chord(shop, "idempotency_key", "bcda"))
    with shop.running():
        start_and_cancel(shop, shop.call("a", idempotency_key="a"))
        with pytest.raises(TaskFailed if is_returned else InvalidRequest, match="cancelled task"):
            parent.submit().result() if is_returned else chord(shop, "idempotency_key", "bcda").submit()
        shop.broker.run_until_done()
        assert list(shop.started_s) == ["a"]
