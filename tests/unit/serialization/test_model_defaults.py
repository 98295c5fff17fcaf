"""A model's generated defaults are stored, and values that were stored without them keep their keys."""

import itertools
import json
from base64 import b64decode
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Literal
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, Field, RootModel, SecretStr, create_model, model_validator

from tests.support.json_forms import json_codec
from tq import App, Codec, Conflict, InvalidRequest, JsonCodec, Retry, group, sleep, step
from tq.model import step_record
from tq.testing import assert_replays, memory_broker

AMBIENT = {"tenant": "acme"}
ACME = {"tenant": "acme"}


@pytest.fixture(autouse=True)
def reset_tenant() -> None:
    AMBIENT.update(ACME)


class Order(BaseModel, frozen=True):
    tenant: str = Field(default_factory=lambda: AMBIENT["tenant"])
    note: str | None = None


class Cat(BaseModel):
    kind: Literal["cat"] = "cat"
    name: str | None = None


class Dog(BaseModel):
    kind: Literal["dog"] = "dog"
    name: str | None = None


@dataclass
class Box:
    order: Order


class Everything(BaseModel, extra="allow"):
    version: Literal[1] = 1
    size: int = 3
    note: str | None = None
    tags: list[str] = Field(default_factory=list)
    lines: list[int] = []
    orders: dict[str, tuple[Order, ...]] = {}
    unique: frozenset[Order] = frozenset()
    box: Box | None = None
    pet: Cat | Dog | None = Field(default=None, discriminator="kind")
    pets: list[Cat | Dog] = []
    hidden: str = Field(default_factory=lambda: "a", exclude=True)


class Aliased(BaseModel):
    order: Order = Field(default_factory=Order, alias="Order")


class Picky(BaseModel):
    needed: int = 1
    other: int = 2
    note: str | None = None

    @model_validator(mode="before")
    @classmethod
    def require(cls, data: Any) -> Any:
        assert "needed" in data
        return data


class Sloppy(BaseModel):
    id: UUID = Field(default_factory=uuid4)
    count: int = None  # type: ignore[assignment]  # This default cannot be read back.


def changed_in_place() -> Everything:
    model = Everything()
    model.tags.append("a")
    model.lines.append(1)
    return model


FORMS: dict[str, tuple[Callable[[], BaseModel], Any]] = {
    "generated": (Order, ACME),
    "constant, empty and excluded": (Everything, {}),
    "set to None": (lambda: Everything(note=None), {"note": None}),
    "extra": (lambda: Everything.model_validate({"other": 1}), {"other": 1}),
    "in a dict": (lambda: Everything(orders={"a": (Order(),)}), {"orders": {"a": [ACME]}}),
    "in a set": (lambda: Everything(unique=frozenset({Order()})), {"unique": [ACME]}),
    "in a dataclass": (lambda: Everything(box=Box(Order())), {"box": {"order": ACME}}),
    "in a root model": (lambda: RootModel[list[Order]]([Order()]), [ACME]),
    "generated model with an alias": (Aliased, {"Order": ACME}),
    "discriminator": (lambda: Everything(pet=Dog()), {"pet": {"kind": "dog"}}),
    "plain union": (lambda: Everything(pets=[Dog()]), {"pets": [{"kind": "dog"}]}),
    "changed in place": (changed_in_place, {"tags": ["a"], "lines": [1]}),
    "needed by a validator": (Picky.model_construct, {"needed": 1}),
}


@pytest.mark.parametrize(("make", "expected"), FORMS.values(), ids=FORMS)
def test_written_fields(make: Callable[[], BaseModel], expected: Any) -> None:
    model = make()
    set_before = model.model_dump_json(exclude_unset=True)
    content_type, data = json_codec(store_defaults=True).encode(model, type(model))
    AMBIENT["tenant"] = "public"
    restored = JsonCodec().decode(data, content_type, type(model))
    assert json.loads(data) == expected == restored.model_dump(mode="json", exclude_unset=True, by_alias=True)
    assert restored.model_dump_json() == model.model_dump_json()
    assert model.model_dump_json(exclude_unset=True) == set_before


def test_generated_default_that_cannot_be_sent_is_rejected() -> None:
    cls = create_model("Login", password=(SecretStr, Field(default_factory=lambda: SecretStr("a"))))
    with pytest.raises(InvalidRequest, match="password"):
        JsonCodec().encode(cls(), cls)


class Wrapping:
    """A custom codec that adds a prefix to the JSON."""

    def __init__(self, *, store_defaults: bool) -> None:
        self.json = json_codec(store_defaults=store_defaults)

    def prefix(self) -> bytes:
        return bytes(4)

    def encode(self, value: Any, hint: Any) -> tuple[str, bytes]:
        content_type, data = self.json.encode(value, hint)
        return content_type, self.prefix() + data

    def decode(self, data: bytes, content_type: str, hint: Any) -> Any:
        return self.json.decode(data[4:], content_type, hint)


class Randomized(Wrapping):
    nonces = itertools.count()

    def prefix(self) -> bytes:
        return next(self.nonces).to_bytes(4)


CODECS = pytest.mark.parametrize("make_codec", [json_codec, Wrapping, Randomized])


class Shop:
    """An app whose durable task passes a model on every route, and then sleeps."""

    def __init__(self, codec: Codec, *, makes_own_order: bool = False) -> None:
        self.app = app = App(codec=codec)
        self.calls: list[str] = []
        ordered = app.signal("ordered", Order)

        @step(name="echo")
        def echo(order: Order) -> Order:
            self.calls.append(order.tenant)
            return order

        @app.task(name="child")
        def child(order: Order) -> Order:
            self.calls.append(order.tenant)
            return order

        @app.durable_task(name="listener")
        def listener() -> Order:
            return ordered.receive()

        @app.durable_task(name="parent", retry=Retry(max_attempts=1))
        def parent(order: Order) -> list[str]:
            order = Order() if makes_own_order else order
            stored = echo(order)
            handle = listener.submit()
            ordered.send(handle.id, order)
            child.submit_many([(order,)])
            received = [child.submit(order).result(), *group([child.task(order)]).submit().results(), handle.result()]
            sleep(600)
            return [each.tenant for each in (*received, echo(stored), child.submit(stored).result())]

        self.child, self.parent = child, parent


@CODECS
def test_stored_model_outlives_its_generated_default(make_codec: Any) -> None:
    shop = Shop(make_codec(store_defaults=True))
    with memory_broker() as broker:
        broker.use(shop.app)
        handle = shop.parent.submit(Order())
        AMBIENT["tenant"] = "public"
        broker.run(shop.app)
        broker.advance(60)
        AMBIENT["tenant"] = "other"
        assert handle.result(1_000) == ["acme"] * 5
    assert shop.calls == ["acme"] * 6


@CODECS
@pytest.mark.parametrize("before", [False, True])
def test_form_can_change_while_a_task_is_suspended(make_codec: Any, before: bool) -> None:
    old, new = (Shop(make_codec(store_defaults=each), makes_own_order=True) for each in (before, not before))
    with memory_broker() as broker:
        worker = broker.run(old.app)
        handle = old.parent.submit(Order())
        broker.advance(60)
        worker.stop()
        broker.run(new.app)
        assert handle.result(1_000) == ["acme"] * 5
        history = broker.client.export_history(handle.id)
    assert (len(old.calls), len(new.calls)) == (4, 2)
    assert_replays(old.app, history)


@pytest.mark.parametrize("make_codec", [json_codec, Wrapping])
def test_keys_and_child_ids_do_not_depend_on_the_form(make_codec: Any) -> None:
    def record(store_defaults: bool) -> set[tuple[bytes, ...]]:
        shop = Shop(make_codec(store_defaults=store_defaults), makes_own_order=True)
        with memory_broker() as broker:
            broker.run(shop.app)
            handle = shop.parent.options(id=str(UUID(int=1))).submit(Order())
            broker.advance(60)
            rows = broker.client.export_history(handle.id)["rows"]
        return {(each.key, *each.ids) for each in (step_record.decode(b64decode(row)) for _time, row in rows)}

    assert record(True) == record(False)


@CODECS
@pytest.mark.parametrize("before", [False, True])
def test_generated_values_count_for_idempotency(make_codec: Any, before: bool) -> None:
    old, new = Shop(make_codec(store_defaults=before)), Shop(make_codec(store_defaults=True))
    with memory_broker() as broker:
        broker.use(old.app)
        broker.use(new.app)
        old.child.options(idempotency_key="a").submit(Order())
        assert new.child.options(idempotency_key="a").submit(Order()).outcome == "duplicate"
        new.child.options(idempotency_key="b").submit(Order())
        AMBIENT["tenant"] = "public"
        with pytest.raises(Conflict):
            new.child.options(idempotency_key="b").submit(Order())


def test_task_can_submit_a_model_that_has_no_key_form() -> None:
    app, sent = App(), Sloppy()

    @app.task
    def child(model: Sloppy) -> UUID:
        return model.id

    @app.durable_task(retry=Retry(max_attempts=1))
    def parent() -> UUID:
        return child.submit(sent).result()

    with memory_broker() as broker:
        broker.run(app)
        assert parent.submit().result(60) == sent.id


def test_a_models_own_json_parser_receives_a_string() -> None:
    class Answer(BaseModel):
        text: str

        @classmethod
        def model_validate_json(cls, text: str) -> Any:
            return super().model_validate_json(text.removeprefix("json:"))

    content_type, data = JsonCodec().encode(Answer(text="größer"), Answer)
    assert JsonCodec().decode(data, content_type, Answer) == Answer(text="größer")
