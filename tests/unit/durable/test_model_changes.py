"""The deploy guide's table of changes to a class whose instances are passed to steps and child tasks."""

import dataclasses
from typing import Any
from uuid import UUID, uuid4

import attrs
import pydantic
import pytest

from tests.support.json_forms import json_codec
from tq import App, sleep, step
from tq.testing import memory_broker

Field = tuple[Any, dict[str, Any]] | None
CONSTANT: Field = (int, {"default": 0})
GENERATED: Field = (UUID, {"default_factory": uuid4})
# Each row has the field before and after the deploy, the values that the caller sets, the effect with a Pydantic model,
# and the effect with a dataclass or attrs class.
CHANGES: dict[str, tuple[Field, Field, dict[str, Any], str, str]] = {
    "add a constant": (None, CONSTANT, {}, "continues", "continues"),
    "add an empty list": (None, (list[int], {"default_factory": list}), {}, "continues", "continues"),
    "add a generated field": (None, GENERATED, {}, "pauses", "pauses"),
    "keep a generated field": (GENERATED, GENERATED, {}, "continues", "continues"),
    "change a default": (CONSTANT, (int, {"default": 1}), {}, "needs a deploy", "continues"),
    "remove an unset field": (CONSTANT, None, {}, "continues", "needs a deploy"),
    "remove a set field": (CONSTANT, None, {"extra": 1}, "pauses", "needs a deploy"),
    "remove a generated field": (GENERATED, None, {}, "pauses", "needs a deploy"),
}
each_library = pytest.mark.parametrize("library", ["pydantic", "store_defaults", "dataclass", "attrs"])


@each_library
@pytest.mark.parametrize("change", CHANGES)
def test_effect_of_a_change(library: str, change: str) -> None:
    *_, with_model, with_class = CHANGES[change]
    assert deploy(library, change, "step") == (with_class if library in ("dataclass", "attrs") else with_model)


@each_library
@pytest.mark.parametrize(("callee", "effect"), [("keyed step", "continues"), ("child", "pauses")])
def test_only_a_key_hides_a_generated_field(library: str, callee: str, effect: str) -> None:
    assert deploy(library, "add a generated field", callee) == effect


def build_class(library: str, field: Field) -> Any:
    fields = {"number": (int, {}), **({"extra": field} if field else {})}.items()
    if library == "dataclass":
        return dataclasses.make_dataclass(
            "Order", [(name, hint, dataclasses.field(**how)) for name, (hint, how) in fields]
        )
    members: dict[str, Any] = {}
    for name, (hint, how) in fields:
        if library == "attrs":
            members[name] = attrs.field(type=hint, **{key.removeprefix("default_"): how[key] for key in how})
        else:
            members[name] = (hint, pydantic.Field(**how))
    return attrs.make_class("Order", members) if library == "attrs" else pydantic.create_model("Order", **members)


def build_app(library: str, cls: Any, callee: str, charged: list[int]) -> App:
    app = App(runtime="asyncio", codec=json_codec(store_defaults=library == "store_defaults"))

    async def charge(order: Any) -> None:
        charged.append(order.number)

    async def sell(order: Any) -> None:
        await call(order)
        await sleep(60)
        await sleep(60)

    charge.__annotations__["order"] = sell.__annotations__["order"] = cls
    key = (lambda order: order.number) if callee == "keyed step" else None
    call: Any = app.task(name="charge")(charge).task if callee == "child" else step(name="charge", key=key)(charge)
    app.durable_task(name="sell")(sell)
    return app


def deploy(library: str, change: str, callee: str) -> str:
    """Deploy a change while a task is sleeping, resolve any pause, and return how the task reacted to the change."""
    before, after, values, *_ = CHANGES[change]
    charged: list[int] = []
    cls = build_class(library, before)
    old, new = (build_app(library, each, callee, charged) for each in (cls, build_class(library, after)))
    with memory_broker() as broker:
        broker.use(old)
        broker.use(new)
        worker = broker.worker(old)
        handle = old.tasks["sell"].submit(cls(number=7, **values))
        broker.advance(30)
        worker.stop()
        worker = broker.worker(new)
        broker.advance(42)
        divergence = handle.status().divergence
        effect = "continues" if divergence is None else "pauses" if divergence.held else "needs a deploy"
        if effect == "pauses":
            broker.client.resolve(handle.id, "use-recorded")
        elif effect == "needs a deploy":
            worker.stop()
            broker.worker(old)
        handle.result()
        assert charged == [7]
    return effect
