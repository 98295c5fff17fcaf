"""A stored enum member or model keeps its meaning after a deploy, or its task stops."""

import dataclasses
import enum
import json

import pydantic
import pytest

from tq import App, InvalidRequest, sleep, step
from tq.calls.identity import identify_value
from tq.serialization.codecs import Hints, JsonCodec
from tq.testing import memory_broker

CODEC = JsonCodec()
OLD, RENAMED, APPENDED, INSERTED = "NEW PAID", "NEW SETTLED", "NEW PAID FAILED", "NEW FAILED PAID"


def in_model(cls):
    inner = pydantic.create_model("Inner", states=(list[cls], ...))
    outer = pydantic.create_model("Outer", inner=(inner | None, None))
    return outer, outer(inner=inner(states=[cls(2)]))


def in_dataclass(cls):
    order = dataclasses.make_dataclass("Order", [("state", cls)])
    return order, order(cls(2))


SHAPES = {
    "member": lambda cls: (cls, cls(2)),
    "optional": lambda cls: (cls | None, cls(2)),
    "set": lambda cls: (frozenset[cls], frozenset({cls(1), cls(2)})),
    "key": lambda cls: (dict[cls, int], {cls(2): 1}),
    "dataclass": in_dataclass,
    "model": in_model,
}


@pytest.mark.parametrize("base", [enum.Enum, enum.IntEnum, enum.Flag])
@pytest.mark.parametrize("shape", SHAPES)
def test_value_is_rejected_only_if_its_name_has_another_value(shape, base):
    def declare(members):
        hint, value = SHAPES[shape](base("Payment", members))
        return Hints(value=hint), value

    hints, value = declare(OLD)
    content_type, data = CODEC.encode({"value": value}, hints)
    assert json.loads(data) == {"value": identify_value(value, hints["value"]).full}
    for members in (OLD, RENAMED, APPENDED):
        hints, expected = declare(members)
        assert CODEC.decode(data, content_type, hints) == {"value": expected}
    hints, misread = declare(INSERTED)
    with pytest.raises(InvalidRequest, match=r"stored as Payment\.PAID, but its value 2 now means Payment\.FAILED"):
        CODEC.decode(data, content_type, hints)
    assert CODEC.decode(data.rstrip(), content_type, hints) == {"value": misread}, "others send no names"


def test_combined_flags_and_aliases():
    old = enum.Flag("Access", "READ WRITE")
    content_type, data = CODEC.encode({"value": old(3)}, Hints(value=old))
    aliased = enum.Flag("Access", {"VIEW": 1, "READ": 1, "WRITE": 2})
    assert CODEC.decode(data, content_type, Hints(value=aliased)) == {"value": aliased(3)}
    with pytest.raises(InvalidRequest, match=r"Access\.WRITE"):
        CODEC.decode(data, content_type, Hints(value=enum.Flag("Access", "READ DELETE WRITE")))


def test_members_of_two_enums_are_not_confused():
    language, voice = enum.Enum("Language", {"EN": "en", "AUTO": "auto"}), enum.Enum("Voice", {"AUTO": "en"})
    hints, arguments = Hints(language=language, voice=voice), {"language": language.EN, "voice": voice.AUTO}
    content_type, data = CODEC.encode(arguments, hints)
    assert CODEC.decode(data, content_type, hints) == arguments


def test_string_that_spells_its_name_needs_no_checksum():
    color = enum.StrEnum("Color", "RED")
    assert CODEC.encode({"value": color.RED}, Hints(value=color))[1] == b'{"value":"red"}'


def payment(members):
    cls = enum.Enum("Payment", members)
    return cls, cls(2)


def asset(field, **config):
    cls = pydantic.create_model("Asset", __config__=config, **{field: (bool, False)})
    return cls, cls(**{field: True})


def release(cls, value, source):
    """Return an app whose task holds a value from ``source`` while it sleeps."""
    app = App()

    def produce() -> cls:
        return value

    child, as_step = app.task(name="child")(produce), step(name="produce")(produce)
    signal = app.signal("decision", cls)

    @app.durable_task(name="hold")
    def hold(argument: cls | None = None) -> None:
        if source == "step":
            as_step()
        elif source == "child":
            child.submit().result()
        elif source == "unread child":
            handle = child.submit()
            sleep(3600)
            handle.result()
        elif source == "signal":
            signal.receive()
        sleep(3600)

    return app, hold, signal


CHANGES = {
    "inserted member": (lambda: payment(OLD), lambda: payment(INSERTED), False),
    "renamed member": (lambda: payment(OLD), lambda: payment(RENAMED), True),
    "renamed field": (lambda: asset("export"), lambda: asset("needs_export"), False),
    "ignored field": (lambda: asset("export"), lambda: asset("needs_export", extra="ignore"), True),
}


@pytest.mark.parametrize("source", ["argument", "step", "child", "unread child", "signal"])
@pytest.mark.parametrize("change", CHANGES)
def test_task_stops_if_a_deploy_changes_the_meaning_of_its_value(change, source):
    before, after, is_harmless = CHANGES[change]
    cls, value = before()
    old, hold, signal = release(cls, value, source)
    with memory_broker() as broker:
        worker = broker.run(old)
        handle = hold.submit(value if source == "argument" else None)
        if source == "signal":
            signal.send(handle.id, value)
        broker.advance(60)
        worker.stop()
        broker.worker(release(*after(), source)[0])
        broker.advance(7_300)
        follows_pydantic = (source, change) == ("signal", "renamed field")
        assert (handle.status().state == "completed") == (is_harmless or follows_pydantic)
