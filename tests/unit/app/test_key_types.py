"""An integer or a UUID is the same key as its string, wherever users pass a key."""

import enum
from uuid import UUID

import pytest

from tq import App, ConfigError, Conflict, Debounce, InvalidRequest, TaskSpec, TqError, Unique, group
from tq.client.specs import encode
from tq.model.task_spec import parse
from tq.testing import memory_broker

Plan = enum.IntEnum("Plan", ["FREE"])
Tier = enum.Enum("Tier", {"GOLD": "gold"}, type=str)
Level = enum.StrEnum("Level", {"GOLD": "gold"})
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


LABELS = {
    **{name: build for name, build in SPECS.items() if name != "spec limits"},
    "queue": lambda text: work.options(queue=text).spec(),
    "tag": lambda text: work.options(tags=[text]).spec(),
    "computed tag": lambda text: work.options(tags=lambda: [text]).spec(),
    "header name": lambda text: work.options(headers={text: "x"}).spec(),
    "header value": lambda text: work.options(headers={"x": text}).spec(),
    "spec queue": lambda text: TaskSpec("a", queue=text),
    "spec tag": lambda text: TaskSpec("a", tags=[text]),
    "spec header": lambda text: TaskSpec("a", headers={"x": text}),
}


@pytest.mark.parametrize("build", LABELS.values(), ids=LABELS)
def test_string_enum_is_rejected_unless_it_prints_as_its_value(build):
    assert parse(encode(build(Level.GOLD), bytes(16))) == parse(encode(build("gold"), bytes(16)))
    with pytest.raises(InvalidRequest, match=r"Tier\.GOLD\.value.*str\(Tier\.GOLD\)"):
        encode(build(Tier.GOLD), bytes(16))


REQUESTS = {
    "signal target": lambda client, key: poke.send(Unique(key), 1),
    "signal key": lambda client, key: client.signal(ID, "poke", idempotency_key=key),
    "workflow key": lambda client, key: group([work.task(1), work.task(2)]).submit(idempotency_key=key),
    "once": lambda client, key: client.once(key),
    "override": lambda client, key: client.set_limit("slots", concurrency=5, key=key),
    "promise": lambda client, key: approval.handle(key=key),
    "filter": lambda client, key: client.retry_where(queue=key),
    "declaration": lambda client, key: App().task(queue=key)(work.function),
}


@pytest.mark.parametrize("request_", REQUESTS.values(), ids=REQUESTS)
def test_request_rejects_a_string_enum(request_):
    with memory_broker() as broker, app.use(broker.client), pytest.raises(TqError, match=r"Tier\.GOLD\.value"):
        request_(broker.client, Tier.GOLD)


def test_signal_name_is_the_value_of_a_string_enum():
    with memory_broker() as broker, app.use(broker.client):
        held = listen.submit()
        assert app.signal(Tier.GOLD, int).name == "gold"
        sent = [broker.client.signal(held.id, each, idempotency_key="k") for each in (Tier.GOLD, "gold")]
        assert [each.is_new for each in sent] == [True, False]


TEMPLATES = ["order-{n}", "{n:05}", "{n!r}", "{n.id}", "{n[id]}", "${n}", "{{ n }}", "%(n)s"]
FIXED_KEYS = {
    **{name: lambda key, name=name: {name: key} for name in COMPUTED},
    "Unique": lambda key: {"unique": Unique(key, seconds=5)},
    "Debounce": lambda key: {"unique": Debounce(key, 5)},
    "per": lambda key: {"limits": [slots.per(key)]},
}


@pytest.mark.parametrize("options", FIXED_KEYS.values(), ids=FIXED_KEYS)
@pytest.mark.parametrize("key", TEMPLATES)
def test_template_is_rejected(options, key):
    for build in (lambda: App().task(**options(key))(work.function), lambda: work.options(**options(key))):
        with pytest.raises((InvalidRequest, ConfigError), match="template"):
            build()


@pytest.mark.parametrize("key", ["order-{}", "{0}", "{args[0]}", "{kwargs[n]}"])
def test_positional_template_is_rejected_only_in_a_declaration(key):
    with pytest.raises((InvalidRequest, ConfigError), match="template"):
        App().task(unique=key)(work.function)
    assert work.options(unique=key).spec().unique == key


@pytest.mark.parametrize(
    "options",
    [
        {"idempotency_key": "order-{n}"},
        {"order_key": lambda: "order-{n}"},
        {"unique": lambda: Debounce("order-{n}", 5)},
        {"limits": [slots.per(lambda: "order-{n}")]},
    ],
    ids=lambda options: next(iter(options)),
)
def test_missing_f_prefix_is_rejected(options):
    with pytest.raises(InvalidRequest, match="template"):
        work.options(**options).spec()


def test_other_braces_are_part_of_the_key():
    own = App()
    render = own.task(name="render", unique=lambda text: text, order_key="{cache}:1")(lambda text: text)
    spec = render.spec("Hello, {text}")
    assert (spec.unique, spec.order_key) == ("Hello, {text}", "{cache}:1")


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
