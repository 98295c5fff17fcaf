"""A worker whose model is older than the submitter's leaves the task to a newer worker, instead of dropping a field."""

import dataclasses
import json
from collections.abc import Iterable
from typing import Any

import pytest
from pydantic import (
    AliasChoices,
    BaseModel,
    ConfigDict,
    Field,
    RootModel,
    create_model,
    model_serializer,
    model_validator,
)
from typing_extensions import TypedDict

from tq import App, InvalidRequest, JsonCodec, Retry, group
from tq.serialization.codecs import JSON, Hints
from tq.testing import memory_broker

CODEC = JsonCodec()


class Old(BaseModel, frozen=True):
    order: int


class New(BaseModel, frozen=True):
    order: int
    dry_run: bool = False


class Other(BaseModel, frozen=True):
    name: str


def holder(hint, **options):
    return create_model("Holder", item=(hint, ...), **options)


def held(hint, item):
    return (cls := holder(hint)), cls(item=item)


def in_dataclass(cls, item):
    return (outer := dataclasses.make_dataclass("Outer", [("item", cls)])), outer(item)


def in_root_model(cls, item):
    return RootModel[list[cls]], RootModel[list[cls]]([item])


PLACES = {
    "argument": lambda cls, item: (cls, item),
    "optional": lambda cls, item: (cls | None, item),
    "list": lambda cls, item: (list[cls], [item]),
    "set": lambda cls, item: (frozenset[cls], frozenset([item])),
    "dict": lambda cls, item: (dict[int, cls], {1: item}),
    "tuple": lambda cls, item: (tuple[int, cls], (1, item)),
    "dataclass": in_dataclass,
    "root model": in_root_model,
    "model": held,
    "list in a model": lambda cls, item: held(list[cls], [item]),
    "dict in a model": lambda cls, item: held(dict[int, cls], {1: item}),
    "union in a model": lambda cls, item: held(Other | cls, item),
    "dataclass in a model": lambda cls, item: held(*in_dataclass(cls, item)),
    "model that ignores its own extras": lambda cls, item: (
        outer := holder(cls, __config__=ConfigDict(extra="ignore")),
        outer(item=item),
    ),
}


def receive(sent_hint, value, hint):
    content_type, data = CODEC.encode({"request": value}, Hints(request=sent_hint))
    return CODEC.decode(data, content_type, Hints(request=hint))["request"]


@pytest.mark.parametrize("place", PLACES.values(), ids=PLACES)
def test_new_field_is_rejected_at_any_depth(place):
    old_hint, _ = place(Old, Old(order=1))
    new_hint, value = place(New, New(order=1, dry_run=True))
    assert receive(new_hint, value, new_hint) == value
    receive(*place(New, New(order=1)), old_hint)
    with pytest.raises(InvalidRequest, match="dry_run"):
        receive(new_hint, value, old_hint)


@pytest.mark.parametrize("kind", ["dataclass", "typed dict"])
def test_new_field_of_another_class_inside_a_model_is_rejected(kind):
    fields = {"order": int, "dry_run": bool}
    old, new = (
        TypedDict("Item", each) if kind == "typed dict" else dataclasses.make_dataclass("Item", each.items())
        for each in ({"order": int}, fields)
    )
    with pytest.raises(InvalidRequest, match="dry_run"):
        receive(*held(new, new(order=1, dry_run=True)), holder(old))


class Normalizing(BaseModel):
    order: int

    @model_validator(mode="before")
    @classmethod
    def copy_input(cls, data):
        return dict(data)


class Migrating(BaseModel):
    order: int
    is_test: bool = False

    @model_validator(mode="before")
    @classmethod
    def rename(cls, data):
        return {"is_test": data.get("dry_run", False), **data}


class Renamed(BaseModel):
    order: int
    is_test: bool = Field(False, validation_alias=AliasChoices("is_test", "dry_run"))


class Versioned(Old):
    @model_serializer(mode="wrap")
    def add_version(self, dump):
        return {**dump(self), "version": 2}


def with_extra(extra):
    return create_model("Lenient", order=(int, ...), __config__=ConfigDict(extra=extra))


@pytest.mark.parametrize("cls", [with_extra("ignore"), with_extra("allow"), Migrating, Renamed])
def test_model_can_accept_the_field_in_another_way(cls):
    assert receive(New, New(order=1, dry_run=True), cls).order == 1


@pytest.mark.parametrize("cls", [Normalizing, with_extra("forbid")])
def test_validator_or_option_that_does_not_use_the_field_rejects_it(cls):
    with pytest.raises(InvalidRequest, match="dry_run"):
        receive(New, New(order=1, dry_run=True), cls)


def test_key_that_the_same_version_writes_is_accepted():
    assert receive(Versioned, Versioned(order=1), Versioned) == Versioned(order=1)


def test_other_submitters_and_readers_of_results_may_have_surplus_fields():
    payload = json.dumps({"request": {"order": 1, "dry_run": True}}, separators=(",", ":")).encode()
    assert CODEC.decode(payload + b"\n", JSON, Hints(request=Old)) == {"request": Old(order=1)}
    assert CODEC.decode(Version(New).make.definition.encode_result(New(order=1, dry_run=True))[1], JSON, Old).order == 1


class Version:
    """One version of an app. Its worker does not run ``make``, whose result is therefore always the new one's."""

    def __init__(self, cls, made=None):
        self.app, self.seen = App(), []
        self.use = self._declare("use", lambda request: self.seen.append(request), request=cls)
        self.use_all = self._declare("use_all", lambda requests: self.seen.extend(requests), requests=list[cls])
        self.stream = self._declare("stream", lambda requests: self.seen.extend(requests), requests=Iterable[cls])
        self.make = self._declare("make", lambda: made, queue="new", **{"return": type(made) if made else cls})
        self.plan = self._declare("plan", lambda: group([self.make.task()]), **{"return": list[cls]})

    def _declare(self, name, function, queue="default", **hints):
        function.__annotations__ = hints
        return self.app.task(name=name, queue=queue, retry=Retry(max_attempts=1))(function)


ROUTES = {
    "argument": lambda new, value: new.use.task(value),
    "chain": lambda new, value: new.make.task().then(new.use),
    "group": lambda new, value: group([new.make.task()]).then(new.use_all),
    "streamed group": lambda new, value: group([new.make.task()]).then(new.stream),
    "returned group": lambda new, value: new.plan.task().then(new.use_all.options(queue="new")),
}
OLD_RECORD = dataclasses.make_dataclass("Record", [("order", int)])
NEW_RECORD = dataclasses.make_dataclass("Record", [("order", int), ("dry_run", bool, False)])


@pytest.mark.parametrize("route", ROUTES.values(), ids=ROUTES)
@pytest.mark.parametrize(("old_cls", "new_cls"), [(Old, New), (OLD_RECORD, NEW_RECORD)], ids=["model", "dataclass"])
def test_task_waits_for_a_newer_worker(route, old_cls, new_cls):
    value = new_cls(order=1, dry_run=True)
    old, new = Version(old_cls), Version(new_cls, value)
    with memory_broker(lease=600) as broker:
        broker.use(old.app)
        broker.use(new.app)
        old_worker = broker.worker(old.app, queues=["default"])
        broker.worker(new.app, queues=["new"])
        handle = route(new, value).submit()
        broker.advance(600)
        assert not handle.status().ended
        old_worker.stop()
        broker.worker(new.app, queues=["default"])
        handle.result(timeout=301)
    assert (old.seen, new.seen) == ([], [value])


def test_task_is_dead_after_a_day(monkeypatch):
    monkeypatch.setattr("tq.attempt.outcomes.NEWER_CODE_WAIT_MS", 1_000_000)
    old, new = Version(Old), Version(New)
    with memory_broker(lease=600) as broker:
        broker.use(new.app)
        broker.worker(old.app)
        handle = new.use.submit(New(order=1, dry_run=True))
        broker.advance(1_300)
        assert handle.status().state == "dead"
        assert "dry_run" in handle.status().error[1]


class Base(BaseModel):
    order: int


class Derived(Base):
    note: str


@pytest.mark.parametrize("made", [Derived(order=1, note="x"), {"order": 1, "other": "x"}], ids=["subclass", "dict"])
def test_task_can_take_a_part_of_the_previous_result(made: Any):
    version = Version(Base, made)
    with memory_broker() as broker:
        broker.run(version.app)
        version.make.task().then(version.use).submit().result(timeout=10)
    assert version.seen == [Base(order=1)]


def test_repeat_of_a_submission_without_the_mark_is_a_duplicate():
    version = Version(Old)
    with memory_broker() as broker:
        broker.use(version.app)
        options = {"content_type": JSON, "idempotency_key": "k", "retry": Retry(max_attempts=1)}
        first = broker.client.submit("use", b'{"request":{"order":1}}', **options)
        assert version.use.options(idempotency_key="k").submit(Old(order=1)).id == first.id
