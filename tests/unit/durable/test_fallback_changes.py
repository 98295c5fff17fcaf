"""Tasks finish through deploys that change signatures, names or queues, and `tq replay` fails until they have."""

import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from tests.unit.cli.fake import run
from tq import App, Fatal, Finished, group, sleep, step
from tq.model.task_spec import JSON
from tq.testing import memory_broker

pytestmark = pytest.mark.roles(app="operator", reason="runs `tq replay`")


@dataclass
class Order:
    number: int


@dataclass
class PricedOrder:
    number: int
    currency: str


class Release:
    """An app whose tasks take a ``model``, and record on which release they have run."""

    def __init__(self, name: str, effects: list[str], model: type = Order) -> None:
        self.app, self.name, self._effects, self._model = App(), name, effects, model
        self.is_old = name == "old"
        self.order = Order(1) if model is Order else PricedOrder(1, "EUR")

    def record(self, what: str) -> None:
        self._effects.append(f"{what} {self.name}")

    def typed(self, function: Callable[[Any], None]) -> Callable[[Any], None]:
        function.__annotations__ = {"order": self._model, "return": None}
        return function

    def task(self, what: str, **options: Any) -> Any:
        return self.app.task(**{"name": what, **options})(self.typed(lambda order: self.record(what)))

    def step(self, what: str, **options: Any) -> Any:
        return step(name=what, **options)(self.typed(lambda order: self.record(what)))

    def saga(self, *, undo: Any = None, then: Callable[[Any], object] | None = None, **options: Any) -> Any:
        """Declare a task that charges, sleeps for an hour, and then fails if it has an ``undo``."""
        charge, ship = self.step("charge", undo=undo), then or self.step("ship")

        def sell(order: Any) -> None:
            charge(order)
            sleep(3600)
            if undo is not None:
                raise Fatal("out of stock")
            ship(order)

        return self.app.durable_task(**{"name": "sell", **options})(self.typed(sell))


class Cluster:
    def __init__(self, broker: Any, monkeypatch: pytest.MonkeyPatch) -> None:
        self.broker, self._monkeypatch = broker, monkeypatch
        self.effects: list[str] = []

    def replay(self, release: Release) -> tuple[int, bool]:
        """Return the exit code, and whether the fallback worker can be stopped."""
        self._monkeypatch.setitem(sys.modules, "release", SimpleNamespace(__name__="release", app=release.app))
        result = run(nullcontext(self.broker.client), "replay", "release", "--call-timeout", "20ms")
        return result.exit_code, "you can stop" in result.stderr

    def deploy(self, old: Release, new: Release) -> None:
        self.broker.run(old.app, fallback=True)
        self.broker.run(new.app)


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    with memory_broker() as broker:
        yield Cluster(broker, monkeypatch)


def compensation(release: Release) -> Callable[[], Any]:
    sell = release.saga(undo=release.task("refund"))
    return lambda: sell.submit(release.order)


def child(release: Release) -> Callable[[], Any]:
    pack = release.task("pack")
    sell = release.saga(then=lambda order: pack.submit(order).result())
    return lambda: sell.submit(release.order)


def delayed(release: Release) -> Callable[[], Any]:
    sell = release.saga()
    return lambda: sell.options(delay=600).submit(release.order)


def behind_order_key(release: Release) -> Callable[[], Any]:
    sell = release.saga(order_key="customer")
    return lambda: [sell.submit(release.order) for _ in range(2)]


def plain_with_limit(release: Release) -> Callable[[], Any]:
    mail = release.task("mail", limits=[release.app.limit("smtp", concurrency=1)])
    return lambda: [mail.options(delay=600).submit(release.order) for _ in range(2)]


def continued(release: Release) -> Callable[[], Any]:
    def renew(order: Any) -> None:
        release.step("bill")(order)
        sleep(3600)
        if order.number == 1:
            order.number = 2
            task.continue_as_new(order)

    task = release.app.durable_task(name="renew")(release.typed(renew))
    return lambda: task.submit(release.order)


def renamed_only_type(release: Release) -> Callable[[], Any]:
    sell = release.saga(name=f"{release.name}.sell")
    return lambda: sell.submit(release.order)


def moved_module(release: Release) -> Callable[[], Any]:
    sell = release.saga(name=f"{release.name}.sell", undo=release.task("refund", name=f"{release.name}.refund"))
    return lambda: sell.submit(release.order)


def moved_queue(release: Release) -> Callable[[], Any]:
    sell = release.saga(queue=release.name)
    return lambda: [sell.submit(release.order), sell.options(delay=600).submit(release.order)]


def dropped_with_its_queue(release: Release) -> Callable[[], Any]:
    release.task("mail")
    sell = release.saga(queue="rentals") if release.is_old else release.task("survey")
    return lambda: sell.submit(release.order)


MODEL_CHANGES = {
    compensation: "charge refund",
    child: "charge pack",
    delayed: "charge ship",
    behind_order_key: "charge ship charge ship",
    plain_with_limit: "mail mail",
    continued: "bill bill",
}
OTHER_CHANGES = {
    renamed_only_type: "charge ship",
    moved_module: "charge refund",
    moved_queue: "charge charge ship ship",
    dropped_with_its_queue: "charge ship",
}
CASES = [
    *[(build, *models) for build in MODEL_CHANGES for models in [(Order, PricedOrder), (PricedOrder, Order)]],
    *[(build, Order, Order) for build in OTHER_CHANGES],
]


@pytest.mark.parametrize(("build", "before", "after"), CASES)
def test_tasks_finish_on_the_outgoing_release_and_replay_fails_until_then(
    cluster: Cluster, build: Any, before: type, after: type, caplog: pytest.LogCaptureFixture
) -> None:
    old, new = Release("old", cluster.effects, before), Release("new", cluster.effects, after)
    submit, _submit = build(old), build(new)
    worker = cluster.broker.run(old.app)
    submit()
    cluster.broker.advance(60)
    assert cluster.replay(new) == (1, False)
    cluster.deploy(old, new)
    worker.stop()
    cluster.broker.advance(5)
    assert cluster.replay(new) == (1, False)
    cluster.broker.advance(7300)
    assert cluster.effects == [f"{what} old" for what in (MODEL_CHANGES | OTHER_CHANGES)[build].split()]
    assert cluster.replay(new) == (0, True)
    assert [record for record in caplog.records if record.levelname == "WARNING"] == []


def test_arguments_that_no_release_accepts_still_kill_the_task(cluster: Cluster) -> None:
    first, old, new = Release("first", []), *[Release(name, cluster.effects, PricedOrder) for name in ("old", "new")]
    mail, _old, _new = [release.task("mail") for release in (first, old, new)]
    cluster.broker.use(first.app)
    cluster.deploy(old, new)
    handle = mail.submit(first.order)
    cluster.broker.advance(200)
    assert handle.status().state == "scheduled"
    cluster.broker.advance(1000)
    assert (handle.status().state, handle.status().attempt) == ("dead", 1)
    assert not cluster.effects


def test_deadline_does_not_pause_a_task_whose_arguments_no_code_has_accepted(cluster: Cluster) -> None:
    old, new = Release("old", []), Release("new", [], PricedOrder)
    sell, _sell = old.saga(deadline=86_400), new.saga(deadline=86_400)
    cluster.broker.use(old.app)
    cluster.broker.run(new.app)
    handle = sell.submit(old.order)
    cluster.broker.advance(1200)
    assert handle.status().state == "dead"


def test_postponed_task_is_handed_over_at_its_last_try(cluster: Cluster) -> None:
    old, new = Release("old", cluster.effects), Release("new", cluster.effects, PricedOrder)
    mail, _mail = old.task("mail"), new.task("mail")
    cluster.broker.use(old.app)
    cluster.broker.run(new.app)
    handle = mail.submit(old.order)
    cluster.broker.advance(299)
    cluster.broker.run(old.app, fallback=True)
    handle.result(timeout=100)
    assert cluster.effects == ["mail old"]


def test_fallback_worker_leaves_a_type_that_has_moved_to_another_of_its_queues(cluster: Cluster) -> None:
    old, new = Release("old", cluster.effects), Release("new", cluster.effects)
    sells = [old.saga(queue="shop"), new.saga()]
    for release in (old, new):
        release.task("mail")
    worker = cluster.broker.run(old.app)
    sells[0].submit(old.order)
    cluster.broker.advance(60)
    cluster.deploy(old, new)
    worker.stop()
    cluster.broker.advance(3600)
    sells[1].submit(new.order).result(timeout=3700)
    assert cluster.effects == ["charge old", "charge new", "ship new"]
    assert cluster.replay(new) == (1, False)
    cluster.broker.run(new.app, queues=["default", "shop"])
    cluster.broker.advance(5)
    assert cluster.replay(new) == (0, True)


@pytest.mark.parametrize("neighbor", ["app with a fallback worker", "pool with more modules", "pool of a region"])
def test_replay_passes_alongside_other_workers(cluster: Cluster, neighbor: str) -> None:
    own, other = Release("own", cluster.effects), Release("other", cluster.effects)
    sell = own.saga()
    cluster.broker.run(own.app)
    sell.submit(own.order)
    if neighbor == "app with a fallback worker":
        task = other.saga(name="rent")
        cluster.deploy(other, other)
    elif neighbor == "pool with more modules":
        other.saga()
        task = other.saga(name="rent", queue="rentals")
        cluster.broker.run(other.app, queues=["rentals"])
    else:
        task = other.saga(queue="eu")
        cluster.broker.run(other.app)
    task.submit(other.order)
    cluster.broker.advance(60)
    assert cluster.replay(own) == (0, False)


def test_replay_accepts_matching_tasks_without_running_them(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    release = Release("old", cluster.effects)
    mail = release.task("mail").options(delay=600)

    @release.app.task(name="total")
    def total(results: Iterable[None], label: str) -> None: ...

    @release.app.batch_task(name="index", size=2, wait=1)
    def index(orders: list[Order]) -> None: ...

    @release.app.on_finished(total, name="hook", queue="default")
    def hook(finished: Finished[None]) -> None: ...

    cluster.deploy(release, release)
    group([mail.task(release.order)]).then(total, label="all").submit()
    index.options(delay=600).submit(release.order)
    assert cluster.replay(release) == (0, True)
    monkeypatch.setattr("tq.cli.fallback_check.LISTED_TASKS_MAX", 1)
    assert cluster.replay(release) == (0, True)
    assert not cluster.effects


@pytest.mark.parametrize("padding", [0, 5_000], ids=["short payload", "long payload"])
@pytest.mark.parametrize("position", [0, 3, 6])
def test_replay_finds_rejected_arguments_anywhere_in_a_backlog(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, position: int, padding: int
) -> None:
    monkeypatch.setattr("tq.cli.fallback_check.LISTED_TASKS_MAX", 2)
    monkeypatch.setattr("tq.client.operations.steps.PAGE_TASKS", 2)
    old, new = Release("old", cluster.effects), Release("new", cluster.effects, PricedOrder)
    old_mail, new_mail = old.task("mail").options(delay=600), new.task("mail").options(delay=600)
    cluster.deploy(old, new)
    for number in range(7):
        if number == position:
            rejected = old_mail.submit(old.order)
        new_mail.submit(PricedOrder(1, "EUR".ljust(padding)))
    assert cluster.replay(new) == (1, False)
    rejected.cancel()
    assert cluster.replay(new) == (0, True)


def await_signals(release: Release, model: type, **options: Any) -> tuple[Any, Any]:
    """Declare a signal, and a task that receives it twice after an hour."""
    signal = release.app.signal("order", model, **options)

    @release.app.durable_task(name="collect")
    def collect() -> None:
        sleep(3600)
        signal.receive(), signal.receive()
        release.record("collect")

    return signal, collect


@pytest.mark.parametrize("delay", [0, 600], ids=["suspended", "not started"])
def test_replay_fails_until_a_signal_with_an_old_model_is_received(cluster: Cluster, delay: int) -> None:
    old, new = Release("old", cluster.effects), Release("new", cluster.effects)
    (_signal, collect), _declared = await_signals(old, dict), await_signals(new, PricedOrder)
    cluster.deploy(old, new)
    handle = collect.options(delay=delay).submit()
    cluster.broker.advance(60)
    cluster.broker.client.signal(handle.id, "order", b'{"number": 1, "currency": "EUR"}', content_type=JSON)
    assert cluster.replay(new) == (0, True)
    cluster.broker.client.signal(handle.id, "order", b'{"number": 1}', content_type=JSON)
    assert cluster.replay(new) == (1, False)
    cluster.broker.advance(7200)
    assert (cluster.effects, cluster.replay(new)) == (["collect old"], (0, True))


@pytest.mark.parametrize("case", ["skipped", "name shared with another type", "undeclared name"])
def test_replay_accepts_only_a_signal_that_is_known_to_pause_no_task(cluster: Cluster, case: str) -> None:
    release = Release("old", cluster.effects)
    _signal, collect = await_signals(release, PricedOrder, invalid="skip" if case == "skipped" else "pause")
    _other = release.app.signal("order" if case == "name shared with another type" else "other", Order)
    cluster.deploy(release, release)
    name = "unknown" if case == "undeclared name" else "order"
    cluster.broker.client.signal(collect.submit().id, name, b'{"number": 1}', content_type=JSON)
    cluster.broker.advance(60)
    assert cluster.replay(release) == ((1, False) if case == "undeclared name" else (0, True))


def test_replay_checks_a_queue_that_a_submission_has_chosen(cluster: Cluster) -> None:
    old, new = Release("old", cluster.effects), Release("new", cluster.effects, PricedOrder)
    mail, _mail = old.task("mail"), new.task("mail")
    cluster.broker.run(old.app)
    mail.options(queue="night").submit(old.order)
    assert (cluster.replay(old), cluster.replay(new)) == ((0, False), (1, False))


def test_replay_summarizes_each_mismatch_and_names_the_outgoing_release(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = Release("old", cluster.effects), Release("new", cluster.effects)
    sell, check = old.saga(), new.step("check")
    new.app.durable_task(name="sell")(new.typed(lambda order: check(order)))
    cluster.broker.run(old.app)
    cluster.broker.run(new.app, fallback=True)
    ids = [sell.submit(Order(number)).id for number in range(6)]
    cluster.broker.advance(5)
    monkeypatch.setitem(sys.modules, "release", SimpleNamespace(__name__="release", app=new.app))
    replay = partial(run, nullcontext(cluster.broker.client), "replay", "release", "--call-timeout", "20ms")
    result = replay()
    assert (result.stdout.count("diverges"), result.stdout.count("held:")) == (1, 1)
    assert "and 5 more tasks" in result.stdout
    assert "outgoing release" in result.stderr.splitlines()[-1]
    assert replay(*ids[:2]).stdout.count("diverges") == 2


def test_replay_suggests_a_fallback_worker(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    old, new = Release("old", cluster.effects), Release("new", cluster.effects, PricedOrder)
    mail, _ = old.task("mail"), new.task("mail")
    cluster.broker.run(old.app)
    mail.options(delay=600).submit(old.order)
    cluster.broker.advance(1)
    client = cluster.broker.client
    monkeypatch.setitem(sys.modules, "release", SimpleNamespace(__name__="release", app=new.app))
    result = run(nullcontext(client), "replay", "release")
    assert (result.exit_code, "--fallback" in result.stderr) == (1, True)
