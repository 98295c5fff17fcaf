"""A union's member keeps its class, and values that were stored without tags keep their meaning and their keys."""

import dataclasses
import enum
import itertools
import json
import operator
from base64 import b64decode
from functools import reduce
from typing import Annotated, Literal, NamedTuple, TypedDict
from uuid import UUID

import attrs
import pytest
from pydantic import AfterValidator, ConfigDict, Field, create_model

from tests.support.json_forms import json_codec
from tq import App, Conflict, InvalidRequest, JsonCodec, Retry, group, sleep, step
from tq.model import step_record
from tq.testing import assert_replays, memory_broker

TAGGING = JsonCodec()
RELEASED = json_codec(tag_unions=False)


def literal(name):
    return Literal[name.lower()], name.lower()


STYLES = {
    "model": lambda name: create_model(name, form=(int, 0)),
    "model with a Literal": lambda name: create_model(name, form=(int, 0), kind=literal(name)),
    "model with an unread Literal": lambda name: create_model(
        name, form=(int, 0), kind=(literal(name)[0], Field(name.lower(), serialization_alias="type"))
    ),
    "model with a shared Literal": lambda name: create_model(name, form=(int, 0), version=(Literal[1], 1)),
    "dataclass": lambda name: dataclasses.make_dataclass(name, [("form", int)]),
    "dataclass with a Literal": lambda name: dataclasses.make_dataclass(
        name, [("form", int), ("kind", *literal(name))]
    ),
    "attrs": lambda name: attrs.make_class(name, ["form"]),
    "named tuple": lambda name: NamedTuple(name, [("form", int)]),
}
EVERY_STYLE = pytest.mark.parametrize("make_class", STYLES.values(), ids=STYLES)


def union(*members):
    return reduce(operator.or_, members)


def transfer(value, written, read, writer=TAGGING, reader=TAGGING):
    content_type, data = writer.encode(value, written)
    return reader.decode(data, content_type, read)


@EVERY_STYLE
def test_member_keeps_its_class_in_every_union_that_has_it(make_class):
    classes = [make_class(name) for name in ("Created", "Deleted", "Archived")]
    for cls, members in itertools.product(classes[:2], itertools.permutations(classes)):
        for reader in (TAGGING, RELEASED):
            assert type(transfer(cls(form=7), union(*classes[:2]), union(*members), reader=reader)) is cls
            [item] = transfer([cls(form=7)], list[union(*classes[:2])], list[union(*members)], reader=reader)
            assert (type(item), item.form) == (cls, 7)


@EVERY_STYLE
def test_member_that_the_reader_lacks_is_rejected(make_class):
    created, deleted, archived = map(make_class, ("Created", "Deleted", "Archived"))
    for read in (created | deleted, created, created | None):
        with pytest.raises(InvalidRequest):
            transfer(archived(form=7), archived | created | deleted, read)


@pytest.mark.parametrize("style", ["model", "dataclass", "model with a Literal"])
@pytest.mark.parametrize("reader", [TAGGING, RELEASED])
def test_union_can_be_reduced_to_one_class(style, reader):
    created, deleted = map(STYLES[style], ("Created", "Deleted"))
    assert transfer(deleted(form=7), created | deleted, deleted, reader=reader).form == 7


@pytest.mark.parametrize("style", [style for style in STYLES if style != "named tuple"])  # Tuples are interchangeable.
def test_json_that_was_written_without_the_option_keeps_its_meaning(style):
    created, deleted = map(STYLES[style], ("Created", "Deleted"))
    for cls, hint in itertools.product((created, deleted), (created | deleted, Annotated[created | deleted, 1] | str)):
        assert type(transfer(cls(form=7), hint, hint, writer=RELEASED)) is cls


def test_only_a_class_with_its_own_literal_can_be_renamed():
    created, deleted = map(STYLES["model with a Literal"], ("Created", "Deleted"))
    removed = create_model("Removed", form=(int, 0), kind=literal("Deleted"))
    assert json.loads(TAGGING.encode(deleted(form=7), created | deleted)[1]) == {"form": 7, "kind": "deleted"}
    assert transfer(deleted(form=7), created | deleted, created | removed) == removed(form=7, kind="deleted")
    created, deleted, removed = map(STYLES["model"], ("Created", "Deleted", "Removed"))
    with pytest.raises(InvalidRequest, match="Deleted"):
        transfer(deleted(form=7), created | deleted, created | removed)


Created, Deleted, Archived = map(STYLES["model"], ("Created", "Deleted", "Archived"))
Colour, Mood = enum.Enum("Colour", {"BLUE": "blue"}), enum.Enum("Mood", {"BLUE": "blue"})


class Form(TypedDict):
    form: int


@dataclasses.dataclass
class Branch:
    children: list[Branch | Twig]


@dataclasses.dataclass
class Twig:
    children: list[Branch | Twig]


def checked(cls):
    return Annotated[cls, AfterValidator(lambda value: value)]  # The metadata's `repr` has an address.


DEPLOYS = {
    "lists": ([Created(form=7)], list[Created] | list[Deleted], list[Deleted] | list[Created]),
    "dicts": ({"a": Created()}, dict[str, Created] | dict[str, Deleted], dict[str, Deleted] | dict[str, Created]),
    "dict and class": ({"form": 7}, dict[str, int] | Created, Created | dict[str, int]),
    "TypedDict and class": ({"form": 7}, Form | Created, Created | Form),
    "enums": (Colour.BLUE, Colour | Mood, Mood | Colour),
    "metadata": (Created(), checked(Created) | checked(Deleted), checked(Deleted) | checked(Created)),
    "nested": (Created(), Annotated[Created | Deleted, 1] | str, Archived | Annotated[Deleted | Created, 2] | str),
    "one class": (Created(), Created | str, Deleted | Created | str),
    "recursive": (Branch([Branch([])]), Branch | Twig, Twig | Branch),
}


@pytest.mark.parametrize(("value", "written", "read"), DEPLOYS.values(), ids=DEPLOYS)
def test_other_kinds_of_member_survive_a_deploy(value, written, read):
    assert transfer(value, written, read) == value


def test_tag_never_has_a_memory_address_that_only_the_writer_knows():
    written, read = (list[checked(Created)] | list[Deleted] for _ in range(2))
    assert transfer([Created(form=7)], written, read) == [Created(form=7)]


def unreadable_literal(name, base=enum.Enum, **config):
    """Return a model whose ``Literal`` field does not read back unchanged from JSON."""
    kind = base(f"{name}Kind", [name])[name]
    return create_model(name, __config__=ConfigDict(**config), kind=(Literal[kind], kind), counts=(dict[str, int], {}))


@pytest.mark.parametrize("store_defaults", [False, True])
@pytest.mark.parametrize("options", [{}, {"base": enum.StrEnum, "use_enum_values": True}], ids=["enum", "its value"])
def test_literal_that_does_not_read_back_is_left_out(options, store_defaults):
    created, deleted = (unreadable_literal(name, **options) for name in ("Created", "Deleted"))
    codec = json_codec(store_defaults=store_defaults, tag_unions=True)
    assert transfer(created(), created, created, writer=codec) == created()
    assert transfer(created(), created | deleted, deleted | created, writer=codec) == created()


def test_recursive_class_is_tagged_at_every_level():
    assert json.loads(TAGGING.encode(Branch([Branch([])]), Branch)[1]) == {
        "children": [{"tq:Branch": {"children": []}}]
    }


@pytest.mark.parametrize(
    ("value", "hint"),
    [
        (Created(form=7), Created | None),
        ([Created(form=7)], Created | list[Created]),
        ("text", Created | str),
        (Colour.BLUE, Colour | int),
        ({"tq:a": 1}, dict[str, int] | list[int]),
        ({1: 2}, dict[int, int] | list[Created]),
    ],
)
def test_unambiguous_members_are_not_tagged(value, hint):
    assert TAGGING.encode(value, hint) == RELEASED.encode(value, hint)


def test_literal_is_written_inside_a_model_without_changing_the_original():
    created, deleted = map(STYLES["model with a Literal"], ("Created", "Deleted"))
    old, new = (create_model("Batch", events=(list[hint], ...)) for hint in (created | deleted, deleted | created))
    event = created()
    assert type(transfer(old(events=[event]), old, new).events[0]) is created
    assert not event.model_fields_set


# ---- Tasks -------------------------------------------------------------------------------------------


class Wrapping:
    """A custom codec that adds a prefix to the JSON."""

    def __init__(self, **options):
        self.json = json_codec(**options)

    def prefix(self):
        return bytes(4)

    def encode(self, value, hint):
        content_type, data = self.json.encode(value, hint)
        return content_type, self.prefix() + data

    def decode(self, data, content_type, hint):
        return self.json.decode(data[4:], content_type, hint)


class Randomized(Wrapping):
    nonces = itertools.count()

    def prefix(self):
        return next(self.nonces).to_bytes(4)


EVERY_CODEC = pytest.mark.parametrize("make_codec", [json_codec, Wrapping, Randomized])
SOME_STYLES = pytest.mark.parametrize("style", ["model", "model with a Literal", "dataclass"])


class Shop:
    """An app whose durable task passes an event on every route, and then sleeps."""

    def __init__(self, codec, hint, event):
        self.app = app = App(codec=codec)
        self.calls = []
        happened = app.signal("happened", hint)

        @step(name="echo")
        def echo(event: hint) -> hint:
            self.calls.append("echo")
            return event

        @app.task(name="child")
        def child(event: hint) -> hint:
            self.calls.append("child")
            return event

        @app.durable_task(name="listener")
        def listener() -> hint:
            received = happened.receive()
            sleep(600)
            return received

        @app.durable_task(name="parent", retry=Retry(max_attempts=1))
        def parent() -> list[str]:
            stored = echo(event)
            handle = listener.submit()
            happened.send(handle.id, event)
            child.submit_many([(event,)])
            received = [stored, child.submit(event).result(), *group([child.task(event)]).submit().results()]
            sleep(600)
            return [type(each).__name__ for each in (*received, handle.result())]

        self.child, self.parent = child, parent


@EVERY_CODEC
@SOME_STYLES
@pytest.mark.parametrize("before", [False, True])
def test_form_can_change_while_a_task_is_suspended(make_codec, style, before):
    created, deleted = map(STYLES[style], ("Created", "Deleted"))
    old, new = (
        Shop(make_codec(store_defaults=each, tag_unions=each), created | deleted, deleted(form=7))
        for each in (before, not before)
    )
    with memory_broker() as broker:
        worker = broker.run(old.app)
        handle = old.parent.submit()
        broker.advance(60)
        worker.stop()
        broker.run(new.app)
        assert handle.result(1_000) == ["Deleted"] * 4
        history = broker.client.export_history(handle.id)
    assert (len(old.calls), new.calls) == (4, [])
    assert_replays(old.app, history)


@SOME_STYLES
def test_stored_step_result_and_signal_keep_their_class_across_a_deploy(style):
    created, deleted, archived = map(STYLES[style], ("Created", "Deleted", "Archived"))

    def declare(hint):
        app = App()
        happened = app.signal("happened", hint)

        @step(name="load")
        def load() -> hint:
            return created(form=7)

        @app.durable_task(name="audit")
        def audit() -> list[str]:
            events = [load(), happened.receive()]
            sleep(600)
            return [type(each).__name__ for each in (*events, happened.receive())]

        return app, audit, happened

    app, audit, happened = declare(created | deleted)
    with memory_broker() as broker:
        worker = broker.run(app)
        handle = audit.submit()
        for _ in range(2):
            happened.send(handle.id, created(form=7))
        broker.advance(60)
        worker.stop()
        broker.run(declare(archived | deleted | created)[0])
        assert handle.result(1_000) == ["Created"] * 3


@pytest.mark.parametrize("make_codec", [json_codec, Wrapping])
@SOME_STYLES
def test_keys_and_child_ids_do_not_depend_on_the_option(make_codec, style):
    created, deleted = map(STYLES[style], ("Created", "Deleted"))

    def record(is_on):
        shop = Shop(make_codec(store_defaults=is_on, tag_unions=is_on), created | deleted, created(form=7))
        with memory_broker() as broker:
            broker.run(shop.app)
            handle = shop.parent.options(id=str(UUID(int=1))).submit()
            broker.advance(60)
            rows = broker.client.export_history(handle.id)["rows"]
        return {(each.key, *each.ids) for each in (step_record.decode(b64decode(row)) for _time, row in rows)}

    assert record(True) == record(False)


@EVERY_CODEC
@pytest.mark.parametrize("style", ["model", "model with a Literal", "dataclass with a Literal"])
@pytest.mark.parametrize(("before", "after"), [(False, True), (True, False), (True, True)])
def test_idempotency_key_matches_only_the_same_member(make_codec, style, before, after):
    classes = [STYLES[style](name) for name in ("Created", "Deleted")]
    old, new = (Shop(make_codec(tag_unions=each), union(*classes), None) for each in (before, after))
    with memory_broker() as broker:
        broker.use(old.app)
        broker.use(new.app)
        for cls, other in itertools.permutations(classes):
            old.child.options(idempotency_key=cls.__name__).submit(cls(form=7))
            repeat = new.child.options(idempotency_key=cls.__name__)
            assert repeat.submit(cls(form=7)).outcome == "duplicate"
            with pytest.raises(Conflict):
                repeat.submit(other(form=7))


def test_idempotency_key_matches_a_model_whose_literal_does_not_read_back():
    cls = unreadable_literal("Created")
    shop = Shop(JsonCodec(), cls, None)
    with memory_broker() as broker:
        broker.use(shop.app)
        keyed = shop.child.options(idempotency_key="key")
        keyed.submit(cls(counts={"a": 1, "b": 2}))
        assert keyed.submit(cls(counts={"b": 2, "a": 1})).outcome == "duplicate"
        with pytest.raises(Conflict):
            keyed.submit(cls(counts={"a": 1}))


def test_child_id_does_not_depend_on_the_tags_of_dict_keys():
    def find_child_id(tag_unions):
        app = App(codec=json_codec(tag_unions=tag_unions))

        @app.task(name="count")
        def count(totals: dict[Colour | Mood, int]) -> None: ...

        @app.durable_task(name="parent")
        def parent() -> str:
            return str(count.submit({Colour.BLUE: 1}).id)

        with memory_broker() as broker:
            broker.run(app)
            return parent.options(id=str(UUID(int=1))).submit().result(60)

    assert find_child_id(True) == find_child_id(False)


@pytest.mark.parametrize("style", ["model", "model with an alias", "dataclass"])
def test_literal_with_several_values_identifies_a_renamed_class(style):
    def declare(name, *kinds):
        if style == "dataclass":
            return dataclasses.make_dataclass(name, [("kind", Literal[kinds], kinds[0])])
        alias = "type" if style == "model with an alias" else None
        config = ConfigDict(populate_by_name=True)
        return create_model(name, __config__=config, kind=(Literal[kinds], Field(kinds[0], alias=alias)))

    old = declare("Usage", "usage"), declare("Action", "pause", "resume"), declare("Refund", "refund")
    new = declare("UsageEvent", "usage"), declare("Command", "pause", "resume")
    assert transfer(old[0](), union(*old), union(*new)) == new[0]()
    assert transfer(old[1](kind="resume"), union(*old), union(*new)) == new[1](kind="resume")
    duplicate = declare("Duplicate", "usage")
    with pytest.raises(InvalidRequest, match="Duplicate"):
        transfer(duplicate(), old[0] | duplicate, old[0] | old[2])
    with pytest.raises(InvalidRequest, match="Refund"):
        transfer(old[2](), union(*old), union(*new))
