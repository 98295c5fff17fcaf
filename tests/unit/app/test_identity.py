"""Equal calls are recognized by their values, whatever bytes the codec produces."""

import dataclasses
from contextlib import suppress
from types import SimpleNamespace

import pytest

from tests.unit.app.custom_codecs import Randomized, Zipped
from tq import (
    App,
    BatchRefused,
    Conflict,
    InvalidRequest,
    JsonCodec,
    TaskFailed,
    Unique,
    current,
    first,
    group,
    sleep,
    step,
)
from tq.serialization.custom_codecs import TRIES_MAX
from tq.testing import crash_at_each_step, memory_broker

DAY = 86_400
Order = dataclasses.make_dataclass("Order", [("number", int), ("customer", str)])
OrderWithNote = dataclasses.make_dataclass("Order", [("number", int), ("customer", str), ("note", str, "")])
CODECS = {
    "json": JsonCodec,
    "zipped": Zipped,
    "randomized": Randomized,
    "encrypting": lambda: Randomized(encrypts=True),
}
EFFECTS = sorted(["early", "step", "child", "chain", "member", "batch", "batch", "signal", "start"])


def typed(**hints):
    def annotate(function):
        function.__annotations__ = hints
        return function

    return annotate


def shop(codec=None, order_class=Order, effects=None, *, child_codec=None):
    """Return a version of an app whose task ``sell`` makes every kind of call, and is then suspended."""
    app, effects = App(codec=codec), [] if effects is None else effects
    placed, approved = app.signal("placed", order_class), app.promise("approved", order_class)

    @app.task(name="ship", codec=child_codec)
    @typed(order=order_class, carrier=str)
    def ship(order, carrier="post"):
        effects.append(order.customer)
        return order.number

    @app.task(name="forward")
    @typed(number=int, order=order_class)
    def forward(number, order):
        effects.append(order.customer)
        return number

    @app.task(name="unship")
    @typed(order=order_class)
    def unship(order):
        effects.append("undo")

    @app.durable_task(name="inbox", unique="inbox")
    @typed(order=order_class)
    def inbox(order):
        while True:
            reserve(placed.receive())

    @step(name="reserve")
    @typed(order=order_class)
    def reserve(order):
        effects.append(order.customer)
        return order.number

    @app.durable_task(name="plain")
    def plain():
        ship.submit(order_class(1, "early"))
        sleep(3600)

    @app.durable_task(name="sell")
    def sell():
        total = reserve(order_class(1, "step"))
        total += ship.options(undo=unship).task(order_class(2, "child")).result()
        total += approved.task("question", key="k").result().number
        total += sum(group([ship.task(order_class(4, "member")).then(forward, order_class(0, "chain"))]).result())
        ship.submit_many([(order_class(5, "batch"),), (order_class(6, "batch"),)])
        placed.send_with_start(inbox.task(order_class(0, "")), order_class(7, "start"))
        placed.send(Unique("inbox"), order_class(8, "signal"))
        sleep(3600)
        return total

    return SimpleNamespace(**locals())


def deploy(before, after):
    """Suspend the tasks under one version of the app, and finish them under another."""
    with memory_broker() as broker:
        broker.use(before.app)
        worker = broker.worker(before.app)
        before.approved.complete("k", before.order_class(10, ""))
        sell, plain = before.sell.submit(), before.plain.submit()
        broker.advance(600)
        worker.stop()
        broker.use(after.app)
        broker.worker(after.app)
        broker.advance(4000)
        assert (after.sell.handle(sell.id).result(timeout=0), plain.status().state) == (17, "completed")


@pytest.fixture(params=CODECS)
def codec(request):
    return CODECS[request.param]()


@pytest.fixture
def broker():
    with memory_broker() as broker:
        yield broker


# ---- Replay ----


def test_replay_repeats_nothing_after_a_default_is_added(codec):
    effects = []
    deploy(shop(codec, Order, effects), shop(codec, OrderWithNote, effects))
    assert sorted(effects) == EFFECTS


def test_replay_repeats_nothing_with_a_childs_own_codec():
    effects = []
    deploy(*[shop(None, cls, effects, child_codec=Randomized(encrypts=True)) for cls in (Order, OrderWithNote)])
    assert sorted(effects) == EFFECTS


def test_replay_repeats_nothing_after_encryption_is_turned_on():
    effects = []
    deploy(shop(None, Order, effects), shop(Randomized(encrypts=True), Order, effects))
    assert sorted(effects) == EFFECTS


@pytest.mark.roles(worker="worker,viewer", reason="the task lists its children")
def test_crash_repeats_no_child_or_signal_with_a_randomized_codec():
    app = App(codec=Randomized())
    note = app.signal("note", int)

    @app.task
    def child(number: int) -> int:
        return number

    @app.durable_task(unique="parent")
    def parent() -> list[int]:
        child.options(id="00000000-0000-0000-0000-000000000001").submit(1)
        assert child.submit(2).outcome == "created"
        note.send(Unique("parent"), 3)
        return [note.receive(), first(note, 0).index, len(app.client.list(type=child.name).tasks)]

    crash_at_each_step(parent)


@pytest.mark.usefixtures("unchecked_histories")
@pytest.mark.parametrize("is_durable", [True, False])
def test_replayed_handles_have_the_ids_and_outcomes_of_the_first_run(broker, is_durable):
    version, runs = shop(), []
    ship, unique = version.ship, version.ship.options(unique="u", delay=DAY)

    @(version.app.durable_task if is_durable else version.app.task)
    def parent() -> None:
        handles = [unique.submit(Order(1, "a")), unique.submit(Order(2, "a"))]
        handles += [*unique.submit_many([(Order(3, "a"),)]), *ship.submit_many([(Order(4, "a"),)])]
        handles += unique.task(Order(5, "a")).then(version.forward, Order(6, "a")).submit().steps
        runs.append([(handle.id, handle.outcome) for handle in handles])
        sleep(3600)

    broker.use(version.app)
    broker.worker(version.app)
    parent.submit().result(timeout=7200)
    original, replay = runs
    assert replay == original
    assert [outcome[0] for _id, outcome in original] == list("cddcdc")


def test_calls_that_differ_only_in_a_default_keep_their_own_records(broker):
    version = shop()

    @version.app.durable_task
    def twice() -> list[str]:
        ids = [version.ship.submit(Order(1, "a"), "post").id, version.ship.submit(Order(1, "a")).id]
        sleep(3600)
        return ids

    broker.use(version.app)
    broker.worker(version.app)
    assert len(set(twice.submit().result(timeout=DAY))) == 2
    assert version.effects == ["a", "a"]


@pytest.mark.parametrize(("encrypts", "shared_names"), [(True, set()), (False, {"reserve"})])
def test_keys_of_encrypted_calls_cannot_be_computed_from_a_guess(encrypts, shared_names):
    """A reader can run the same code with guessed arguments, with any codec, and compare the keys."""

    def stored_keys(codec):
        version = shop(codec)
        with memory_broker() as broker:
            broker.use(version.app)
            broker.worker(version.app)
            version.approved.complete("k", Order(10, ""))
            handle = version.sell.submit()
            broker.advance(600)
            return {(step.name, step.key) for step in version.app.client.steps(handle.id).steps if step.name != "sleep"}

    secret = stored_keys(Randomized(encrypts=encrypts))
    assert len(secret) >= 7
    for guess in (stored_keys(None), stored_keys(Randomized(encrypts=encrypts))):
        assert {name for name, _key in secret & guess} == shared_names


def test_randomized_codec_with_incomparable_values_is_rejected(broker):
    class Text(Randomized):
        def encode(self, value, hint):
            return super().encode(str(value), str)

    app = App()

    @app.task(name="child", codec=Text())
    def child(value): ...

    @app.durable_task
    def parent() -> str:
        with pytest.raises(InvalidRequest) as raised:
            child.submit(object())
        return raised.value.message

    broker.use(app)
    broker.worker(app)
    assert "the call of child, because its codec" in parent.submit().result(timeout=60)


# ---- Codecs that fail ----


@pytest.mark.parametrize(("error", "failures"), [(RuntimeError, 1), (OSError, TRIES_MAX)])
def test_task_does_not_see_a_codec_failure_at_any_call(error, failures):
    def run(first_failure):
        codec, seen = Randomized(encrypts=True), []
        app = App(codec=codec)

        @step(name="fail")
        def fail() -> None:
            raise KeyError("missing")

        @app.task
        def child(number: int) -> int:
            seen.append("child")
            return number

        @app.durable_task
        def parent() -> int:
            try:
                with suppress(KeyError):
                    fail()
                number = child.task(2).result()
            except Exception as unexpected:  # noqa: BLE001
                seen.append(unexpected)
            sleep(3600)
            return number

        with memory_broker() as broker:
            broker.use(app)
            handle = parent.submit()
            codec.calls, codec.first_failure, codec.failures, codec.error = 0, first_failure, failures, error
            broker.worker(app)
            broker.advance(2 * 3600)
            codec.failures = 0
            calls = codec.calls
            assert handle.result(timeout=0) == 2, first_failure
        assert set(seen) == {"child"}, first_failure
        return calls

    for first_failure in range(1, run(10_000) + 1):
        run(first_failure)


# ---- Deduplication ----

SUBMISSIONS = {
    "submit": lambda task, order: task.submit(order),
    "batch": lambda task, order: task.submit_many([(order,)])[0],
    "atomic batch": lambda task, order: task.submit_many([(order,)], atomic=True)[0],
    "workflow": lambda task, order: task.task(order).submit(),
    "group": lambda task, order: group([task.task(order)]).submit(),
}


@pytest.mark.parametrize("submit", SUBMISSIONS.values(), ids=SUBMISSIONS)
@pytest.mark.parametrize("codec_class", [JsonCodec, Randomized])
def test_idempotency_key_compares_values(broker, codec_class, submit):
    old, new = shop(codec_class()), shop(codec_class(), OrderWithNote)
    broker.use(old.app)
    broker.use(new.app)
    original = submit(old.ship.options(idempotency_key="k"), Order(1, "a"))
    again = submit(new.ship.options(idempotency_key="k"), OrderWithNote(1, "a"))
    assert (again.id, again.outcome) == (original.id, "duplicate")
    for options, order in (({}, OrderWithNote(1, "a", "other")), ({"priority": 1}, OrderWithNote(1, "a"))):
        with pytest.raises((Conflict, BatchRefused)):
            submit(new.ship.options(idempotency_key="k", **options), order)


@pytest.mark.roles(app="operator", reason="purges a task")
def test_repeat_of_a_purged_task_is_a_duplicate_with_a_randomized_codec(broker):
    version = shop(Randomized())
    broker.use(version.app)
    ship = version.ship.options(idempotency_key="k")
    purged = ship.submit(Order(1, "a"))
    purged.cancel()
    version.app.client.purge(purged.id)
    handles = [ship.submit(Order(1, "a")), ship.task(Order(1, "a")).submit()]
    handles += ship.submit_many([(Order(1, "a"),)] * 2, atomic=True)
    assert {(handle.id, handle.outcome) for handle in handles} == {(purged.id, "duplicate")}


def test_repeated_promise_value_is_not_a_conflict(broker, codec):
    old, new = shop(codec), shop(codec, OrderWithNote)
    broker.use(old.app)
    broker.use(new.app)
    assert old.approved.complete("k", Order(1, "a"))
    assert not new.approved.complete("k", OrderWithNote(1, "a"))
    assert not new.approved.settle("k", OrderWithNote(1, "a")).is_new
    assert not new.approved.handle(key="k").complete(OrderWithNote(1, "a"))
    with pytest.raises(Conflict):
        new.approved.complete("k", OrderWithNote(2, "a"))


def test_repeated_signal_is_delivered_once(broker, codec):
    version = shop(codec)
    broker.use(version.app)
    broker.worker(version.app)
    inbox = version.inbox.submit(Order(0, ""))
    for _ in range(2):
        assert version.placed.send(Unique("inbox"), Order(1, "a"), idempotency_key="k").id == inbox.id
    broker.advance(60)
    assert version.effects == ["a"]


def test_schedule_runs_once_per_period_while_workers_redeclare_it(broker):
    app, runs = App(codec=Randomized()), []

    @app.cron("0 * * * *", args=["a"])
    @app.task
    def hourly(text: str) -> None:
        runs.append(current().scheduled_at)

    broker.use(app)
    for _ in range(6):
        broker.worker(app)
        broker.advance(1800.5)
    assert len(runs) == len(set(runs)) == 3


# ---- A task's own codec ----


def test_results_pass_between_tasks_with_different_codecs(broker):
    app, undone = App(), []

    @app.task(codec=Randomized(encrypts=True))
    def sealed(number: int) -> bytes:
        return bytes(number)

    @app.task(codec=Zipped())
    def zipped(data: bytes) -> int:
        return len(data)

    @app.task
    def plain(data: bytes) -> int:
        return len(data)

    @app.task
    def delegate(number: int) -> int:
        return sealed.task(number).then(zipped)

    @app.task
    def release() -> None:
        undone.append(reserve.result())

    @step(name="reserve", undo=release)
    def reserve() -> str:
        return "seat"

    @app.durable_task(codec=Zipped())
    def book() -> None:
        reserve()
        sleep(DAY)

    broker.use(app)
    broker.worker(app)
    calls = [sealed.task(1).then(plain), sealed.task(2).then(zipped), delegate.task(3)]
    assert group(calls).result(timeout=60) == [1, 2, 3]
    booking = book.submit()
    broker.advance(60)
    booking.cancel()
    broker.advance(60)
    assert undone == ["seat"]


def test_encrypted_result_is_not_copied_into_a_plain_history(broker):
    app = App()

    @app.task(codec=Randomized(encrypts=True))
    def card() -> str:
        return "4242"

    @app.durable_task
    def parent() -> int:
        numbers = [card.task().result(), *group([card.task()]).result()]
        sleep(3600)
        return len("".join(numbers))

    broker.use(app)
    broker.worker(app)
    handle = parent.submit()
    broker.advance(60)
    assert not any(step.result for step in app.client.steps(handle.id).steps)
    assert handle.result(timeout=DAY) == 8


def test_type_error_does_not_quote_an_encrypted_value(broker):
    app = App(codec=Randomized(encrypts=True))

    @app.task
    def wrong(card: str) -> dict[str, int]:
        return {card: card}

    broker.use(app)
    broker.worker(app)
    with pytest.raises(TaskFailed) as raised:
        wrong.submit("secret").result(timeout=60)
    error = raised.value.__cause__
    assert "invalid result" in error.message
    assert "secret" not in error.message + error.traceback
