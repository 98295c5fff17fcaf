"""The start times and time limits of retried tasks."""

import asyncio

import pytest

from tests.unit.app.shop import ONCE, WORK_S, Shop
from tq import Debounce, InvalidRequest, Retry, TaskFailed, group

pytestmark = pytest.mark.roles(app="operator", reason="calls `retry`")

DUE_S = 100
SHAPES = {
    "task": lambda shop, mail: mail,
    "chain": lambda shop, mail: shop.call("draft").then(mail).then(shop.call("log")),
    "before a group": lambda shop, mail: mail.then(group([shop.call("log")])),
    "nested group": lambda shop, mail: group([group([mail])]),
}


def cancel_and_retry(shop, handle, **options):
    shop.advance(WORK_S + 1)
    handle.cancel(wait=60)
    handle.retry(**options)
    handle.result()


@pytest.mark.parametrize("way", ["original handle", "saved ID", "returns", "awaits"])
@pytest.mark.parametrize("shape", SHAPES)
def test_part_keeps_its_not_before(shape, way):
    def build():
        return SHAPES[shape](shop, shop.call("mail", not_before=shop.at(DUE_S)))

    shop = Shop()
    parents = {"returns": shop.returns(build), "awaits": shop.awaits(build)}
    with shop.running():
        handle = (parents.get(way) or build()).submit()
        cancel_and_retry(shop, shop.app.workflow(handle.id) if way == "saved ID" else handle)
        assert DUE_S <= shop.started_s["mail"] < DUE_S + 1


@pytest.mark.parametrize(
    ("select", "delay", "start_s"), [("task", 0, WORK_S + 1), ("group", 10, DUE_S), ("group", 200, WORK_S + 201)]
)
def test_only_a_tasks_own_retry_starts_it_early(select, delay, start_s):
    with Shop().running() as shop:
        handle = group([shop.call("mail", not_before=shop.at(DUE_S))]).submit()
        cancel_and_retry(shop, shop.find("mail") if select == "task" else handle, delay=delay)
        assert shop.started_s["mail"] == pytest.approx(start_s, abs=0.5)


@pytest.mark.parametrize(
    ("option", "updated_s"), [("not_before", 50), ("not_before", 150), ("delay", 50), ("unique", 150)]
)
def test_part_keeps_its_updated_time(option, updated_s):
    with Shop().running() as shop:
        values = {"not_before": shop.at(DUE_S), "delay": DUE_S, "unique": Debounce("k", seconds=DUE_S)}
        handle = group([shop.call("mail", **{option: values[option]})]).submit()
        shop.find("mail").update(delay=updated_s)
        cancel_and_retry(shop, handle)
        assert shop.started_s["mail"] == pytest.approx(updated_s, abs=0.5)


@pytest.mark.parametrize("is_by_id", [False, True])
@pytest.mark.parametrize(("cause", "keeps_time"), [("own retry", False), ("backoff", True)])
def test_delivered_part_keeps_its_latest_start_time(cause, keeps_time, is_by_id):
    with Shop().running() as shop:
        if cause == "own retry":
            handle = shop.call("mail", not_before=shop.at(DUE_S)).submit()
            handle.cancel()
            shop.find("mail").retry()
            shop.advance(1)
        else:
            handle = shop.call("mail", timeout=1, retry=Retry(backoff_base=60, jitter=0)).submit()
            shop.advance(20)
            shop.find("mail").update(not_before=shop.at(DUE_S))
        assert shop.started_s.pop("mail") < 1
        handle.cancel(wait=60)
        (shop.app.workflow(handle.id) if is_by_id else handle).retry()
        expected_s = DUE_S if keeps_time else shop.now_s
        shop.advance(DUE_S + 1 - shop.now_s)
        assert shop.started_s["mail"] == pytest.approx(expected_s, abs=0.5)


def test_plain_tasks_workflow_skips_a_delay():
    shop = Shop()
    parent = shop.returns(lambda: shop.call("mail", delay=DUE_S))
    with shop.running():
        cancel_and_retry(shop, parent.submit())
        assert shop.started_s["mail"] < DUE_S


@pytest.mark.parametrize("shape", [*SHAPES, "keyed", "returned"])
def test_durable_tasks_child_keeps_its_delay_after_a_failure(shape):
    shop = Shop()
    charge = shop.call("charge", delay=DUE_S)
    children = {name: build(shop, charge) for name, build in SHAPES.items()} | {
        "keyed": shop.call("charge", delay=DUE_S, idempotency_key="k"),
        "returned": shop.returns(lambda: charge).task(),
    }

    @shop.app.durable_task(name="trial", retry=ONCE)
    async def trial() -> None:
        await asyncio.gather(shop.call("welcome", delay=3).aresult(), children[shape].aresult())

    with shop.running():
        shop.broken = {"welcome"}
        handle = trial.submit()
        with pytest.raises(TaskFailed):
            handle.result()
        assert shop.find("charge").status().state == "cancelled"
        shop.broken = set()
        handle.retry()
        handle.result()
        assert shop.started_s["charge"] == pytest.approx(DUE_S + WORK_S * (shape == "chain"), abs=0.5)


RETRIES = {
    "task": lambda shop, _handle: shop.find("mail").retry(delay=DUE_S),
    "filter": lambda shop, _handle: shop.client.retry_where(tag="mail", state="cancelled", delay=DUE_S),
    "original handle": lambda _shop, handle: handle.retry(delay=DUE_S),
    "saved ID": lambda shop, handle: shop.app.workflow(handle.id).retry(delay=DUE_S),
}


@pytest.mark.parametrize("retry", RETRIES)
@pytest.mark.parametrize("limit", [{}, {"expires_in": DUE_S + 1}, {"deadline": DUE_S + WORK_S + 1}], ids=str)
def test_delayed_retry_extends_the_queues_expiry_and_accepts_longer_limits(caplog, retry, limit):
    with Shop().running() as shop:
        shop.client.set_queue("default", expires_in=30)
        handle = group([shop.call("mail", delay=1, **limit)]).submit()
        handle.cancel(wait=60)
        RETRIES[retry](shop, handle)
        shop.broker.run_until_done()
        assert shop.find("mail").status().state == "completed"
    assert not [record for record in caplog.records if record.name == "tq.client"]


@pytest.mark.parametrize("retry", RETRIES)
@pytest.mark.parametrize("option", ["expires_in", "deadline"])
def test_retry_leaves_a_task_whose_own_limit_would_end_during_the_delay(caplog, retry, option):
    with Shop().running() as shop:
        handle = group([shop.call("mail", delay=1, **{option: DUE_S})]).submit()
        handle.cancel(wait=60)
        if retry == "filter":
            job = RETRIES[retry](shop, handle)
            assert (job.done, job.never_due) == (0, 1)
            assert "shorter delay" in caplog.text
        else:
            with pytest.raises(InvalidRequest, match=f"`{option}`.*shorter"):
                RETRIES[retry](shop, handle)
        assert shop.find("mail").status().state == "cancelled"


@pytest.mark.parametrize("way", ["original handle", "saved ID", "returns"])
@pytest.mark.parametrize("shape", SHAPES)
def test_rejected_delay_restarts_no_part(shape, way):
    def build():
        return SHAPES[shape](shop, shop.call("mail", deadline=DUE_S))

    shop = Shop()
    parent = shop.returns(build)
    with shop.running():
        handle = (parent if way == "returns" else build()).submit()
        shop.advance(1)
        handle.cancel(wait=60)
        shop.broker.run_until_done()
        with pytest.raises(InvalidRequest, match="`deadline`"):
            (shop.app.workflow(handle.id) if way == "saved ID" else handle).retry(delay=DUE_S)
        assert {task.state for task in shop.client.list_all()} <= {"cancelled", "skipped"}


@pytest.mark.parametrize("way", ["returns", "awaits"])
def test_delay_must_fit_the_deadline_of_a_parent(way):
    shop = Shop()
    parent = getattr(shop, way)(lambda: shop.call("mail"))
    with shop.running():
        shop.broken = {"mail"}
        handle = parent.options(deadline=DUE_S).submit()
        shop.broker.run_until_done()
        with pytest.raises(InvalidRequest, match="`deadline`"):
            handle.retry(delay=DUE_S)
        assert handle.status().state == "dead"


@pytest.mark.parametrize("case", ["tolerated member", "withdrawn member", "later step", "completed step"])
def test_limit_that_the_delay_does_not_reach_allows_the_retry(case):
    shop = Shop()
    short, failing = shop.call("draft", expires_in=DUE_S / 2), shop.call("mail")
    flow = {
        "tolerated member": group([short], failed="skip").then(failing),
        "withdrawn member": group([short, failing], failed="skip"),
        "later step": failing.then(short),
        "completed step": short.then(failing),
    }[case]
    with shop.running():
        shop.broken = {"mail", "draft"} if case == "tolerated member" else {"mail"}
        handle = flow.submit()
        if case == "withdrawn member":
            shop.find("draft").cancel()
        shop.broker.run_until_done()
        shop.broken = set()
        shop.app.workflow(handle.id).retry(delay=DUE_S)
        shop.broker.run_until_done()
        assert shop.find("mail").status().state == "completed"


def test_queues_expiry_outlasts_the_retry_of_a_step_that_was_still_waiting():
    with Shop().running() as shop:
        shop.client.set_queue("default", expires_in=30)
        handle = shop.call("draft").then(shop.call("mail")).submit()
        shop.find("mail").cancel()
        shop.broker.run_until_done()
        shop.find("mail").retry(delay=DUE_S)
        assert handle.result() == "mail"
