"""The identity of a step call, and deploys that change it."""

import functools

import pytest

from tests.unit.durable.deployment import Deployment, audit, both_decorators, effects, reference, sell, work
from tq import App, Fatal, current, step
from tq.model.divergence import Action
from tq.model.step_record import repeated_steps
from tq.testing import inline


@pytest.fixture(autouse=True)
def _no_effects() -> None:
    effects.clear()


def test_added_key_pauses_with_a_message_that_names_it() -> None:
    async def keyed() -> str:
        await work("reserve")
        return await step(key="order-1")(work.function)("charge")

    task = Deployment()
    task.completes(sell)
    divergence = task.pauses(keyed)
    assert "`key`" in divergence.describe()
    task.resolve(Action.USE_RECORDED, divergence)
    assert (task.completes(keyed), effects) == ("charge", ["reserve", "charge"])


def test_step_id_is_shared_only_with_nested_steps_and_the_compensation() -> None:
    app, ids = App(), {}

    @step(name="read", key="same")
    def read(place: str) -> None:
        ids[place] = current().step_id

    @app.task(name="refund")
    def refund() -> None:
        ids["compensation"] = current().step_id
        read("step of the compensation")

    @step(name="charge", undo=refund)
    def charge() -> None:
        ids["charge"] = current().step_id
        read("nested step")

    @app.durable_task(name="order", wait_for_cleanup=True)
    def order() -> None:
        charge()
        read("first call")
        read("second call")
        raise Fatal("out of stock")

    with inline(app):
        order.submit()
    assert ids["charge"] == ids["nested step"] == ids["compensation"] != ids["step of the compensation"]
    assert ids["first call"] != ids["second call"]


@both_decorators
def test_step_inserted_before_a_generated_reference_repeats_only_in_a_plain_task(is_durable: bool) -> None:
    async def pay(*, is_audited: bool) -> str:
        if is_audited:
            await audit("order")
        return await work(await reference())

    task = Deployment(is_durable=is_durable)
    first = task.completes(functools.partial(pay, is_audited=False))
    new = functools.partial(pay, is_audited=True)
    if is_durable:
        task.resolve(Action.RUN_NEW, task.pauses(new))
        assert (task.completes(new), effects) == (first, ["reference", first, "audit"])
    else:
        assert task.completes(new) != first
        assert repeated_steps(task.rows[-1][1]) == ["reference", "work"]
