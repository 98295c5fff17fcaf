"""A step's calls keep their identity when a deploy changes the members of a union."""

import dataclasses
import functools
import operator
from typing import Literal

import attrs
import pydantic
import pytest

from tq import App, Retry, current, sleep, step
from tq.testing import memory_broker

LIBRARIES = {
    "dataclass": lambda name: dataclasses.make_dataclass(name, [("cents", int)]),
    "attrs": lambda name: attrs.make_class(name, {"cents": attrs.field(type=int)}),
    "pydantic": lambda name: pydantic.create_model(name, kind=(Literal[name], name), cents=(int, ...)),
}
POSITIONS = {
    "argument": (lambda union: union, lambda value: value),
    "list": (lambda union: list[union], lambda value: [value]),
    "dict": (lambda union: dict[str, union], lambda value: {"main": value}),
}


@pytest.mark.parametrize("is_finished", [True, False], ids=["finished", "failed"])
@pytest.mark.parametrize("position", POSITIONS)
@pytest.mark.parametrize("library", LIBRARIES)
@pytest.mark.parametrize(
    ("before", "after"), [("Card Voucher", "Bank Card Voucher"), ("Bank Card", "Card Bank"), ("Card", "Bank Card")]
)
def test_call_keeps_its_step_id(before, after, library, position, is_finished):
    classes, step_ids = {name: LIBRARIES[library](name) for name in ("Bank", "Card", "Voucher")}, []
    annotate, wrap = POSITIONS[position]

    def build(members):
        def charge(method):
            step_ids.append(current().step_id)
            if members == before and not is_finished:
                raise ConnectionError("the response was lost")

        union = functools.reduce(operator.or_, [classes[name] for name in members.split()])
        charge.__annotations__ = {"method": annotate(union), "return": None}
        charge_step, app = step(name="charge")(charge), App()

        @app.durable_task(name="pay", retry=Retry(backoff_base=100, jitter=0))
        def pay() -> None:
            charge_step(wrap(classes["Card"](cents=100)))
            sleep(100)

        return app, pay

    (old_app, pay), (new_app, _pay) = build(before), build(after)
    with memory_broker() as broker:
        worker = broker.run(old_app)
        handle = pay.submit()
        broker.advance(10)
        worker.stop()
        broker.run(new_app)
        broker.advance(300)
        assert handle.status().state == "completed"
    assert step_ids == step_ids[:1] * (1 if is_finished else 2)
