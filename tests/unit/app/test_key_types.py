"""An integer or a UUID is the same key as its string, wherever users pass a key."""

import enum
from uuid import UUID

import pytest

from tq import App, Conflict, Debounce, InvalidRequest, TaskSpec, Unique, group
from tq.client.specs import encode
from tq.testing import memory_broker

Plan = enum.IntEnum("Plan", ["FREE"])
Tier = enum.Enum("Tier", {"GOLD": "gold"}, type=str)
ID = "0190c5f2-7b1e-7c3a-9d4e-5f6a7b8c9d0e"
KEYS = [(7, "7"), (0, "0"), (Plan.FREE, "1"), (UUID(ID), ID)]
COMPUTED = ["unique", "order_key", "concurrency_key", "rate_key", "fair_key"]

app = App()
slots, approval, poke = app.limit("slots", concurrency=1), app.promise("approval", bool), app.signal("poke", int)


@app.task
def work(n: int = 0) -> None: ...


@app.durable_task
def listen() -> None:
    poke.receive()


SPECS = {
    **{name: lambda key, name=name: work.options(**{name: key}).spec() for name in (*COMPUTED, "idempotency_key")},
    **{f"computed {name}": lambda key, name=name: work.options(**{name: lambda: key}).spec() for name in COMPUTED},
    **{f"spec {name}": lambda key, name=name: TaskSpec("a", **{name: key}) for name in (*COMPUTED, "idempotency_key")},
    "Unique": lambda key: work.options(unique=Unique(key)).spec(),
    "Debounce": lambda key: work.options(unique=Debounce(key, 5)).spec(),
    "per": lambda key: work.options(limits=[slots.per(key)]).spec(),
    "computed per": lambda key: work.options(limits=[slots.per(lambda: key)]).spec(),
    "spec limits": lambda key: TaskSpec("a", limits=[("slots", key, 1)]),
    "promise": lambda key: approval.question(key).spec(),
}


@pytest.mark.parametrize("build", SPECS.values(), ids=SPECS)
def test_submission_has_the_string_and_rejects_other_types(build):
    for key, text in KEYS:
        assert encode(build(key), bytes(16)) == encode(build(text), bytes(16))
    for key in (True, False, 7.0, b"7"):
        with pytest.raises(InvalidRequest):
            encode(build(key), bytes(16))


@pytest.mark.parametrize(("key", "text"), KEYS)
def test_requests_find_what_the_other_form_has_created(key, text):
    with memory_broker() as broker, app.use(broker.client):
        client = broker.client
        held = listen.options(unique=text).submit()
        assert poke.send(Unique(key), 1, idempotency_key=key).id == held.id
        with pytest.raises(Conflict):
            poke.send(Unique(text), 2, idempotency_key=text)
        assert [client.signal(held.id, "other", idempotency_key=each).is_new for each in (key, text)] == [True, False]
        client.cancel(Unique(key))
        assert held.status().state == "cancelled"

        workflow = group([work.task(1), work.task(2)])
        assert workflow.submit(idempotency_key=key).id == workflow.submit(idempotency_key=text).id
        assert client.once(key).submit("a").id == client.once(text).submit("a").id
        assert work.options(order_key=lambda: key).task().nodes[0].order_key == text

        approval.complete(key, True)
        assert approval.handle(key=text).result(timeout=1) is True

        client.set_limit("slots", concurrency=1)
        client.set_limit("slots", concurrency=5, key=key)
        assert [each.key for each in client.limits("slots", key=key)[0].keys] == [text]


def test_signals_and_limit_overrides_use_the_value_of_a_string_enum():
    with memory_broker() as broker, app.use(broker.client):
        client, held = broker.client, listen.options(unique="gold").submit()
        assert app.signal(Tier.GOLD, int).name == "gold"
        sent = [client.signal(Unique(each), each, idempotency_key=each) for each in (Tier.GOLD, "gold")]
        assert [(each.id, each.is_new) for each in sent] == [(held.id, True), (held.id, False)]

        client.set_limit("slots", concurrency=1)
        client.set_limit("slots", concurrency=5, key=Tier.GOLD)
        assert [each.key for each in client.limits("slots", key=Tier.GOLD)[0].keys] == ["gold"]


def test_signal_name_is_not_a_key():
    with pytest.raises(InvalidRequest):
        app.signal(7, int)


def test_worker_computes_the_key_of_a_submission_that_lacks_it():
    own = App()

    @own.task(name="sync", concurrency_key=lambda account: account)
    def sync(account: int) -> int:
        return account

    with memory_broker() as broker:
        broker.run(own)
        broker.advance(1)
        id = broker.client.submit("sync", b'{"account": 7}', content_type="application/json").id
        assert sync.handle(id).result(timeout=10) == 7
