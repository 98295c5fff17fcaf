"""A fallback worker finishes the tasks that the current code cannot run, and takes no others."""

import asyncio
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import pytest

from tests.unit.cli.fake import run
from tq import App, Fatal, Finished, limits, step
from tq.testing import cluster, memory_broker

Effect = tuple[str, int, str]  # The step, the order and the release.


class Release:
    """A version of a shop, whose orders run ``steps`` and then ship each of two parcels."""

    def __init__(self, name: str, effects: list[Effect], *steps: str, is_async: bool = False, **options: Any) -> None:
        self.app = app = App()
        self.parcel = parcel = app.signal("parcel", int)
        if limit := options.pop("limit", None):
            options["limits"] = [app.limit(limit, concurrency=1)]
        self.runs: Counter[int] = Counter()

        def make_step(what: str) -> Callable[[int], Any]:
            async def record(order: int) -> None:
                effects.append((what, order, name))

            return step(name=what)(record if is_async else lambda order: effects.append((what, order, name)))

        calls = [make_step(what) for what in steps]
        ships = [make_step("ship1"), make_step("ship2")]

        def sell(order: int) -> str:
            self.runs[order] += 1
            for call in calls:
                call(order)
            for ship in ships:
                parcel.receive()
                ship(order)
            return name

        async def asell(order: int) -> str:
            self.runs[order] += 1
            await calls[0](order)
            await asyncio.gather(*[call(order) for call in calls[1:]])
            for ship in ships:
                await parcel.areceive()
                await ship(order)
            return name

        self.sell = app.durable_task(name="sell", **options)(asell if is_async else sell)


class Shop:
    """The releases of one test, and the orders that the first of them has begun."""

    def __init__(self, broker: Any) -> None:
        self.broker = broker
        self.effects: list[Effect] = []
        self.orders: list[Any] = []

    def release(self, name: str, *steps: str, **options: Any) -> Release:
        return Release(name, self.effects, *steps, **options)

    def begin(self, release: Release, count: int = 3) -> None:
        worker = self.broker.run(release.app)
        self.orders += [release.sell.submit(len(self.orders) + number) for number in range(count)]
        self.broker.advance(30)
        worker.stop()
        release.runs.clear()

    def wake(self, release: Release, seconds: float = 1) -> None:
        for order in self.orders:
            release.parcel.send(order, 1)
        self.broker.advance(seconds)

    def shipped(self, what: str = "ship1") -> list[str]:
        return [release for name, _order, release in sorted(self.effects) if name == what]

    def statuses(self) -> set[str | None]:
        return {order.status().durable_status for order in self.orders}

    def check_finished(self, *releases: str) -> None:
        assert [order.result(timeout=1) for order in self.orders] == list(releases)
        assert {order.status().attempt for order in self.orders} == {1}


@pytest.fixture
def shop() -> Iterator[Shop]:
    with memory_broker() as broker:
        yield (shop := Shop(broker))
    assert max(Counter([effect[:2] for effect in shop.effects]).values(), default=1) == 1


CHANGES = {
    "inserted": (["reserve", "charge", "mail"], ["fraud", "reserve", "charge", "mail"]),
    "removed": (["fraud", "reserve", "charge", "mail"], ["reserve", "charge", "mail"]),
    "removed last": (["reserve", "charge", "mail"], ["reserve", "charge"]),
    "renamed": (["reserve", "charge", "mail"], ["reserve", "pay", "mail"]),
}


@pytest.mark.parametrize("is_async", [False, True], ids=["def", "async"])
@pytest.mark.parametrize("change", CHANGES)
def test_old_orders_are_handed_over_once_and_new_ones_never(shop: Shop, change: str, is_async: bool) -> None:
    before, after = CHANGES[change]
    old, new = shop.release("old", *before, is_async=is_async), shop.release("new", *after, is_async=is_async)
    shop.begin(old)
    shop.broker.run(old.app, fallback=True)
    shop.broker.run(new.app)
    shop.orders.append(new.sell.submit(3))
    shop.broker.advance(30)
    shop.wake(new)
    assert shop.shipped() == ["old", "old", "old", "new"]
    shop.broker.advance(30)
    shop.wake(new)
    shop.check_finished("old", "old", "old", "new")
    assert [new.runs[order] for order in range(3)] == [1, 1, 1]
    assert 3 not in old.runs


@pytest.mark.parametrize("option", ["limits", "order_key", "concurrency_key", "deadline"])
def test_handover_keeps_the_options_of_a_task(shop: Shop, option: str) -> None:
    options: dict[str, Any] = {
        "limits": {"limit": "bank"},
        "order_key": {"order_key": lambda order: str(order)},
        "concurrency_key": {"concurrency_key": lambda order: "all", "concurrency": 1},
        "deadline": {"deadline": 45},
    }[option]
    old, new = shop.release("old", "charge", **options), shop.release("new", "fraud", "charge", **options)
    shop.begin(old)
    shop.broker.run(new.app)
    shop.broker.run(old.app, fallback=True)
    shop.wake(new, 2)
    shop.wake(new)
    shop.check_finished("old", "old", "old")


def test_compatible_orders_move_to_the_new_code(shop: Shop) -> None:
    old, new = shop.release("old", "charge"), shop.release("new", "charge")
    shop.begin(old)
    shop.broker.run(old.app, fallback=True)
    shop.wake(old, 60)
    assert not old.runs  # An outage of the regular workers sends it nothing.
    shop.broker.run(new.app)
    shop.wake(new)
    shop.check_finished("new", "new", "new")


def test_paused_orders_continue_when_it_connects_and_pause_when_it_stops(shop: Shop) -> None:
    old, new = shop.release("old", "charge"), shop.release("new", "fraud", "charge")
    shop.begin(old)
    shop.broker.run(new.app)
    shop.wake(new, 11)
    assert shop.statuses() == {"paused"}
    fallback = shop.broker.run(old.app, fallback=True)
    shop.broker.advance(1)
    assert shop.shipped() == ["old"] * 3
    fallback.stop()
    shop.wake(new, 11)
    assert shop.statuses() == {"paused"}
    shop.broker.run(old.app, fallback=True)
    shop.broker.advance(1)
    shop.check_finished("old", "old", "old")


def test_orders_wait_for_a_killed_fallback_worker_until_its_session_expires(shop: Shop) -> None:
    old, new = shop.release("old", "charge"), shop.release("new", "fraud", "charge")
    shop.begin(old)
    shop.broker.run(new.app)
    fallback = shop.broker.run(old.app, fallback=True)
    fallback.kill()
    shop.wake(new, 20)
    assert shop.statuses() == {"queued"}
    shop.broker.advance(30)
    assert shop.statuses() == {"paused"}


def test_order_that_no_release_fits_backs_off_and_can_be_resolved(shop: Shop) -> None:
    first = shop.release("first", "pay")
    old, new = shop.release("old", "debit"), shop.release("new", "charge")
    shop.begin(first, count=1)
    shop.broker.run(new.app)
    shop.broker.run(old.app, fallback=True)
    shop.broker.advance(1)
    shop.wake(new, 100)
    assert 2 <= new.runs[0] <= 4
    assert 2 <= old.runs[0] <= 4
    assert list(shop.orders[0].status().divergence.held) == ["charge"]
    shop.broker.client.resolve(shop.orders[0].id, "use-recorded")
    shop.wake(new, 200)
    shop.check_finished("new")


@pytest.mark.parametrize("workers", ["ab", "abc", "aabb"])
def test_several_fallback_releases_each_finish_their_own_orders(shop: Shop, workers: str) -> None:
    releases = {name: shop.release(name, f"charge-{name}", is_async=True) for name in sorted(set(workers))}
    new = shop.release("new", "charge", is_async=True)
    for release in releases.values():
        shop.begin(release, count=5)
    shop.broker.run(new.app)
    for name in workers:
        shop.broker.run(releases[name].app, fallback=True)
    expected = [name for name in releases for _ in range(5)]
    shop.wake(new, 5)
    assert shop.shipped() == expected
    shop.broker.advance(30)
    shop.wake(new)
    shop.check_finished(*expected)


def test_handed_over_orders_return_immediately_after_a_rollback(shop: Shop) -> None:
    old, new = shop.release("old", "charge", is_async=True), shop.release("new", "pay", is_async=True)
    shop.begin(old)
    workers = [shop.broker.run(new.app), shop.broker.run(old.app, fallback=True)]
    shop.wake(new, 30)
    shop.broker.run(new.app, fallback=True)
    shop.broker.run(old.app)
    for worker in workers:
        worker.stop()
    shop.wake(old)
    shop.check_finished("old", "old", "old")


def test_fallback_worker_of_another_queue_takes_nothing(shop: Shop) -> None:
    old, new = shop.release("old", "charge"), shop.release("new", "fraud", "charge")
    shop.begin(old)
    shop.broker.run(new.app)
    shop.broker.run(old.app, fallback=True, queues=["other"])
    shop.wake(new, 11)
    assert shop.statuses() == {"paused"}


def test_handed_over_orders_survive_a_leader_change() -> None:
    with cluster(3) as nodes:
        shop = Shop(nodes)
        old, new = shop.release("old", "charge"), shop.release("new", "fraud", "charge")
        shop.begin(old)
        nodes.run(new.app)
        fallback = nodes.run(old.app, fallback=True)
        fallback.freeze()
        shop.wake(new, 2)
        nodes.kill(nodes.elect())
        nodes.elect()
        fallback.thaw()
        shop.orders.append(new.sell.submit(3))
        nodes.advance(20)
        shop.wake(new, 5)
        new.parcel.send(shop.orders[-1], 1)
        shop.check_finished("old", "old", "old", "new")
        assert [new.runs[order] for order in range(3)] == [1, 1, 1]
        assert len(shop.effects) == len({effect[:2] for effect in shop.effects})


def test_arguments_that_only_the_other_release_can_decode_are_handed_over(shop: Shop) -> None:
    @dataclass
    class Order:
        number: int

    @dataclass
    class Coupon:
        code: str

    def build(name: str, hint: type) -> Any:
        app = App()
        paid = app.signal("paid", int)

        def sell(order: Any) -> str:
            step(name="charge")(lambda: None)()
            paid.receive()
            return name

        sell.__annotations__ = {"order": hint, "return": str}
        return app, paid, app.durable_task(name="sell")(sell)

    (old, paid, sell), (new, _paid, _sell) = build("old", Order), build("new", Coupon)
    worker = shop.broker.run(old)
    handle = sell.submit(Order(1))
    shop.broker.advance(30)
    worker.stop()
    shop.broker.run(new)
    shop.broker.run(old, fallback=True)
    paid.send(handle, 1)
    assert handle.result(timeout=1) == "old"


def test_error_under_pause_on_is_not_handed_over(shop: Shop) -> None:
    old, new = shop.release("old", "charge"), App()

    @new.durable_task(name="sell", pause_on=KeyError)
    def sell(order: int) -> None:
        step(name="check")(lambda: {}["missing"])()

    shop.broker.run(old.app, fallback=True)
    shop.broker.run(new)
    handle = sell.submit(1)
    shop.broker.advance(120)
    assert handle.status().durable_status == "paused"
    assert not old.runs


def add_withdrawn_types(release: Release, calls: list[str]) -> Any:
    """Add a saga that the next release lacks, together with its child and its compensation."""
    refund = release.app.task(name="refund")(lambda: calls.append("refund"))
    pack = release.app.task(name="pack")(lambda: calls.append("pack"))

    @release.app.durable_task(name="rent")
    def rent() -> None:
        step(name="charge", undo=refund)(lambda: calls.append("charge"))()
        release.parcel.receive()
        pack.submit().result()
        raise Fatal("out of stock")

    return rent


def test_it_runs_the_types_that_the_current_code_lacks(shop: Shop) -> None:
    old, new, calls = shop.release("old", "charge"), shop.release("new", "charge"), list[str]()
    rent = add_withdrawn_types(old, calls)
    worker = shop.broker.run(old.app)
    handle = rent.submit()
    shop.broker.advance(30)
    shop.broker.run(old.app, fallback=True)
    worker.stop()
    old.parcel.send(handle, 1)
    shop.broker.advance(30)
    assert calls == ["charge"]  # No deploy has removed the types yet.
    shop.broker.run(new.app).stop()
    old.sell.submit(1)
    shop.broker.advance(60)
    assert calls == ["charge", "pack", "refund"]
    assert not old.runs


def test_it_finishes_the_orders_of_an_app_whose_only_type_was_renamed(shop: Shop) -> None:
    old, new = shop.release("old", "charge"), App()
    new.task(name="sell_v2")(lambda: None)
    shop.begin(old)
    shop.broker.run(new)
    shop.broker.run(old.app, fallback=True)
    unstarted = old.sell.submit(9)
    shop.wake(old)
    shop.wake(old)
    shop.check_finished("old", "old", "old")
    assert unstarted.status().state == "pending"


def test_paused_orders_are_handed_over_in_slices(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    old, new = shop.release("old", "charge", is_async=True), shop.release("new", "pay", is_async=True)
    shop.begin(old, count=5)
    shop.broker.run(new.app, concurrency=5)
    shop.wake(new, 11)
    assert shop.statuses() == {"paused"}
    monkeypatch.setattr(limits, "ADVANCE_SLICE_TASKS", 2)
    shop.broker.run(old.app, fallback=True)
    shop.broker.advance(1)
    assert shop.shipped() == ["old"] * 5


def test_mismatched_orders_hold_a_regular_slot_only_briefly(shop: Shop) -> None:
    old, new = shop.release("old", "charge", is_async=True), shop.release("new", "pay", is_async=True)
    shop.begin(old, count=40)
    shop.broker.run(new.app, concurrency=1)
    shop.broker.run(old.app, fallback=True).freeze()
    shop.wake(new, 0)
    new.sell.submit(40)
    shop.broker.advance(2)
    assert ("pay", 40, "new") in shop.effects


def test_it_changes_and_retires_no_declaration(shop: Shop) -> None:
    def build(name: str, hour: int, *, has_extras: bool) -> Any:
        app = App()
        bank = app.limit("bank", concurrency=hour)
        sell = app.task(name="sell", limits=[bank], timeout=hour)(lambda: name)
        app.cron(f"0 {hour} * * *", name="nightly")(sell)
        if has_extras:
            app.limit(f"limit-{name}", concurrency=1)
            app.cron("0 0 * * *", name=f"schedule-{name}")(sell)
        if name == "new":

            @app.on_finished(sell, queue="default", name="hook")
            def hook(finished: Finished[Any]) -> None: ...

        return app

    def describe() -> Any:
        client = shop.broker.client
        values = {limit.name: limit.value for limit in client.limits() if limit.name != "limit-old"}
        timeout = client.get(client.submit("sell", delay=3600).id).timeout
        return values, [(one.name, one.expression) for one in client.crons()], timeout, len(client.hooks())

    regular = shop.broker.run(build("new", 5, has_extras=True))
    shop.broker.advance(1)
    before = describe()
    for stopped in (None, regular):
        if stopped is not None:
            stopped.stop()
        fallback = shop.broker.worker(build("old", 7, has_extras=True), fallback=True)
        shop.broker.advance(1)
        assert describe() == before
        fallback.stop()
        assert describe() == before


@pytest.mark.roles(app="operator", reason="reads the diagnostics")
def test_diagnostics_suggest_it_and_keep_its_tasks_apart(shop: Shop) -> None:
    def tq(*arguments: str) -> Any:
        return run(nullcontext(shop.broker.client), *arguments)

    old, new = shop.release("old", "charge", is_async=True), shop.release("new", "pay", is_async=True)
    shop.begin(old)
    regular = shop.broker.run(new.app)
    shop.wake(new, 11)
    advice = tq("explain", shop.orders[0].id).stdout
    assert 0 < advice.index("--fallback") < advice.index("run-new")
    assert "--fallback" in tq("doctor").stdout

    shop.broker.run(old.app, fallback=True, name="kept").freeze()
    regular.stop()
    shop.broker.advance(2)
    (queue,) = shop.broker.client.queues()
    assert (queue.diverged, queue.more.get("fallback_ready", 0) + queue.more.get("fallback_running", 0)) == (0, 3)
    assert [worker.more.get("fallback") for worker in shop.broker.client.workers()] == [True]
    assert tq("doctor").exit_code == 0
    order = new.sell.submit(3)
    shop.broker.advance(2)
    assert tq("doctor").exit_code == 1
    assert "no connected worker" in tq("explain", order.id).stdout


@pytest.mark.roles(app="operator", reason="runs `tq replay`")
def test_replay_fails_until_it_can_be_stopped(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    def replay() -> tuple[int, bool]:
        result = run(nullcontext(shop.broker.client), "replay", "next_release", "--call-timeout", "20ms")
        return result.exit_code, "kept" in result.stderr

    old, new = shop.release("old", "charge"), shop.release("new", "pay")
    monkeypatch.setitem(sys.modules, "next_release", SimpleNamespace(__name__="next_release", app=new.app))
    dropped = old.app.task(name="survey")(lambda: None)
    shop.begin(old, count=1)
    assert replay() == (1, False)
    shop.broker.run(old.app, fallback=True, name="kept")
    survey = dropped.options(delay=600).submit()
    shop.broker.run(new.app)
    shop.wake(new)
    shop.wake(new)
    shop.check_finished("old")
    assert replay() == (1, True)
    survey.result(timeout=601)
    assert replay() == (0, True)
