"""Equal models are the same value wherever tq compares or hashes values, in whichever order their sets iterate."""

import copy
import itertools
import pickle
import zlib
from typing import Annotated, Any

import pytest
from pydantic import BaseModel, PlainSerializer, PlainValidator, create_model

from tests.support.set_values import NUMBERS, build_values
from tq import App, Conflict, JsonCodec, Retry, current, group, sleep, step
from tq.calls.identity import identify_value
from tq.durable.operations import fingerprints
from tq.durable.operations.step_call import StepIdentity
from tq.model import step_record
from tq.model.exported_history import ExportedHistory
from tq.serialization import set_order
from tq.serialization.set_order import SetOrder, ordering_sets
from tq.testing import inline, memory_broker

# These strings collide in a small set with this process's hash seed.
WORDS = list(itertools.islice((word for word in map(str, itertools.count()) if hash(word) % 32 == 0), 4))


class Order(BaseModel):
    items: set[int | str]


class Zipped:
    def encode(self, value: Any, hint: Any) -> tuple[str, bytes]:
        return "application/zlib", zlib.compress(JsonCodec().encode(value, hint)[1])

    def decode(self, data: bytes, content_type: str, hint: Any) -> Any:
        return JsonCodec().decode(zlib.decompressobj().decompress(data), "", hint)


class Randomized(Zipped):
    encrypts = True
    nonces = itertools.count()

    def encode(self, value: Any, hint: Any) -> tuple[str, bytes]:
        content_type, data = super().encode(value, hint)
        return content_type, data + b"%d" % next(self.nonces)


all_codecs = pytest.mark.parametrize("codec", [None, Zipped(), Randomized()], ids=["json", "zipped", "randomized"])


@pytest.fixture(autouse=True)
def random_hash_seed(monkeypatch) -> None:
    for module in (fingerprints, set_order):
        monkeypatch.setattr(module, "IS_SEED_FIXED", False)


@pytest.fixture(params=[NUMBERS, WORDS], ids=["numbers", "strings"])
def orders(request) -> list[Order]:
    first, second = Order(items=request.param), Order(items=request.param[::-1])
    assert list(first.items) != list(second.items)
    return [first, second]


def read_records(broker, id: str) -> list[step_record.StepRecord]:
    return [step_record.decode(row) for _, row in ExportedHistory.from_json(broker.client.export_history(id)).rows]


def test_sorting_preserves_each_value():
    for hint, value in build_values(NUMBERS).values():
        hint = type(value) if hint is Any else hint
        with ordering_sets(SetOrder.SORTED):
            content_type, data = JsonCodec().encode(value, hint)
        assert JsonCodec().decode(data, content_type, hint) == value


class Labels(set):
    pass


@pytest.mark.parametrize("cls", [set, frozenset, Labels])
@pytest.mark.parametrize(
    "serialize",
    [str, lambda tags: f"{[tags]}", lambda tags: type(tags).__name__, lambda tags: pickle.dumps(tags).hex()],
    ids=["str", "nested repr", "class", "pickle"],
)
def test_sorting_changes_only_the_order_of_a_serializers_data(cls, serialize):
    hint = Annotated[Any, PlainValidator(lambda _: cls(WORDS)), PlainSerializer(lambda tags: serialize(tags))]
    model = create_model("Post", tags=(hint, ...))
    post = model(tags=None)
    with ordering_sets(SetOrder.SORTED):
        _content_type, data = JsonCodec().encode(post, model)
    assert sorted(data) == sorted(post.model_dump_json().encode())


@pytest.mark.parametrize(
    ("items", "text"),
    [
        (set(), "set()"),
        (frozenset(), "frozenset()"),
        ({9, 10, -1}, "{-1, 10, 9}"),
        (frozenset("ba"), "frozenset({'a', 'b'})"),
        ({"1", 1, None, (2,)}, "{(2,), 1, '1', None}"),
    ],
)
def test_order_on_which_step_keys_depend(items, text):
    assert str(set_order.order_sets(items, SetOrder.SORTED)) == text


def test_order_of_a_list_matters():
    model = create_model("Route", stops=(list[int], ...), tags=(set[int], ...))
    with ordering_sets(SetOrder.SORTED):
        first, second = (identify_value(model(stops=stops, tags=stops), model) for stops in ([1, 2], [2, 1]))
    assert not first.matches(second)


@pytest.mark.usefixtures("unchecked_histories")
@all_codecs
@pytest.mark.parametrize("is_durable", [True, False])
def test_replay_repeats_no_call(orders, codec, is_durable):
    app, effects, runs = App(codec=codec), [], itertools.cycle(orders)
    signal, value = app.signal("order", Order), app.value("order", Order)

    def ship(order: Order) -> None:
        effects.append(order)

    child = app.task(name="ship")(ship)

    @(app.durable_task if is_durable else app.task)(name="job")
    def job() -> None:
        order = next(runs)
        child.submit(order)
        step(ship, name="ship")(order)
        step(ship, name="keyed", key=lambda order: order)(order)
        child.submit(order)
        child.submit_many([(order,)])
        child.task(order).result()
        group([child.task(order)]).result()
        signal.send(current().id, order)
        value.set(order)
        sleep(60)
        sleep(60)

    with inline(app) as broker:
        handle = job.submit()
        handle.result(timeout=600)
        names = [
            record.name for record in read_records(broker, handle.id) if record.kind is not step_record.Kind.STARTING
        ]
    assert (len(effects), names.count("send order"), names.count("order")) == (7, 1, is_durable)


@all_codecs
@pytest.mark.parametrize("has_undo", [False, True])
def test_failed_step_keeps_its_id_and_its_compensation(orders, codec, has_undo):
    app, ids, undone, runs = App(codec=codec), [], [], itertools.cycle(orders)

    @app.task(name="refund")
    def refund(order: Order) -> None:
        undone.append(current().step_id)

    @step(name="charge", undo=refund if has_undo else None)
    def charge(order: Order) -> None:
        ids.append(current().step_id)
        raise ConnectionError

    with memory_broker() as broker:
        job = app.durable_task(name="job", retry=Retry(max_attempts=2))(lambda: charge(next(runs)))
        broker.run(app)
        job.submit()
        broker.advance(600)
    assert (ids, undone) == (ids[:1] * 2, ids[:has_undo])


def test_equal_calls_have_different_ids_if_their_orders_swap(orders):
    app, ids = App(), []

    @step(name="charge")
    def charge(order: Order) -> None:
        ids.append(current().step_id)

    @app.durable_task(name="job")
    def job() -> None:
        orders.reverse()
        for order in orders:
            charge(order)
            sleep(60)

    with inline(app):
        job.submit().result(timeout=600)
    assert len(ids) == len(set(ids)) == 2


def test_model_can_gain_a_default(orders):
    app, calls = App(), []
    extended = create_model("Order", __base__=Order, note=(str, ""))
    runs = iter([orders[0], extended.model_construct(items=orders[1].items, note="")])

    @app.durable_task(name="job")
    def job() -> None:
        value = next(runs)

        def charge(order: type(value)) -> None:
            calls.append(order)

        step(charge, name="charge")(value)
        sleep(60)

    with inline(app):
        job.submit().result(timeout=600)
    assert len(calls) == 1


@pytest.mark.parametrize("codec", [None, Zipped()], ids=["json", "zipped"])
@pytest.mark.parametrize(
    ("request_name", "orders"),
    [*itertools.product(["task", "workflow", "promise"], [NUMBERS, WORDS]), ("signal", WORDS)],
    indirect=["orders"],
)
def test_only_another_value_conflicts(orders, codec, request_name):
    app = App(codec=codec)
    signal, promise = app.signal("order", Order), app.promise("quote", Order)

    @app.task(name="ship")
    def ship(order: Order) -> None: ...

    with memory_broker() as broker:
        broker.run(app).stop()
        receiver = ship.submit(orders[0])
        send = {
            "task": ship.options(idempotency_key="k").submit,
            "workflow": lambda order: group([ship.task(order)]).submit(idempotency_key="k"),
            "signal": lambda order: signal.send(receiver.id, order, idempotency_key="k"),
            "promise": lambda order: promise.complete("k", order),
        }[request_name]
        for order in orders:
            send(order)
        with pytest.raises(Conflict):
            send(Order(items={1, 2}))


def test_payload_is_sorted_only_where_the_broker_compares_it():
    app, orders = App(), [Order(items=WORDS), Order(items=WORDS[::-1])]

    @app.cron("0 * * * *", name="first", args=orders[:1])
    @app.cron("0 * * * *", name="second", args=orders[1:])
    @app.task(name="ship")
    def ship(order: Order) -> None: ...

    compared = [ship.options(idempotency_key="k").spec(order) for order in orders]
    assert len({spec.payload for spec in [*compared, *(cron.task for cron in app._crons.specs())]}) == 1
    assert all(order.model_dump_json().encode() in ship.spec(order).payload for order in orders)


@pytest.mark.parametrize(("items", "is_seed_fixed"), [(NUMBERS, False), (WORDS, True)])
@pytest.mark.parametrize("direction", [1, -1])
def test_bytes_that_an_older_client_can_repeat_are_kept(monkeypatch, items, is_seed_fixed, direction):
    monkeypatch.setattr(set_order, "IS_SEED_FIXED", is_seed_fixed)
    app, order = App(), Order(items=items[::direction])
    content_type, data = JsonCodec().encode(order, Order)
    signal = app.signal("order", Order)

    @app.cron("0 * * * *", args=[order])
    @app.task(name="ship")
    def ship(order: Order) -> None: ...

    assert data in ship.options(idempotency_key="k").spec(order).payload
    # A schedule has a copy of its arguments, and a copied set can iterate in another order.
    assert JsonCodec().encode(copy.deepcopy(order), Order)[1] in app._crons.specs()[0].task.payload
    with memory_broker() as broker:
        broker.run(app).stop()
        id = signal.send(ship.submit(order).id, order, idempotency_key="k").id
        assert broker.client.signal(id, "order", data, content_type=content_type, idempotency_key="k").id == id


def test_agent_has_one_key():
    runs = pytest.importorskip("tq.contrib.pydantic_ai.runs")
    for words in (WORDS, WORDS[::-1]):
        assert runs.describe([set(words), Order(items=words)]) == [sorted(WORDS), {"items": sorted(WORDS)}]


@pytest.mark.parametrize("items", [NUMBERS, WORDS], ids=["numbers", "strings"])
def test_step_key_validates_and_copies_a_model_once(items):
    work = []

    class Counted(Order):
        def model_post_init(self, _context) -> None:
            work.append("validate")

        def __copy__(self):
            work.append("copy")
            return super().__copy__()

    order = Counted(items=items)
    work.clear()

    def save(order: Counted) -> None: ...

    identity = StepIdentity(save, "save", None, b"", has_undo=False)
    assert identity.keys_for((order,), {}, b"").sorted.is_main == (items is WORDS)
    assert work == ["validate", "copy"]


def test_model_that_changes_between_writes_is_not_taken_from_the_cache():
    order, cache = Order(items={2, 1}), set_order.ModelCache()
    with ordering_sets(SetOrder.REVERSED, cache):
        before = identify_value(order).full
        order.items = {3, 4}
        assert (before, identify_value(order).full) == ({"items": [2, 1]}, {"items": [4, 3]})
