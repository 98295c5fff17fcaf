"""A retry pauses before it repeats a completed step whose identity depended on the error that the retry avoids."""

import asyncio

import pytest

from tests.unit.durable.deployment import Deployment, audit, effects, flaky, reference, work
from tq.model.divergence import Action, Cause


async def with_other_arguments(has_failed: bool) -> None:
    await work("charge", at=int(has_failed))


async def after_another_step(has_failed: bool) -> None:
    await (audit("failure") if has_failed else work("success"))
    await reference()


@pytest.mark.parametrize(("action", "count"), [(Action.USE_RECORDED, 1), (Action.RUN_NEW, 2)])
@pytest.mark.parametrize(("call", "effect"), [(with_other_arguments, "charge"), (after_another_step, "reference")])
def test_step_is_repeated_only_if_an_operator_allows_it(call, effect: str, action: Action, count: int) -> None:
    async def order() -> None:
        quotes, has_quote = [], asyncio.Event()

        async def quote() -> None:
            quotes.extend(await asyncio.gather(flaky("quote", 1), return_exceptions=True))
            has_quote.set()

        async def pay() -> None:
            await work("wait", 2)
            await has_quote.wait()
            await call(isinstance(quotes[0], Exception))

        await asyncio.gather(quote(), pay())
        if isinstance(quotes[0], Exception):
            raise quotes[0]

    effects.clear()
    task = Deployment("asyncio")
    task.fails(order)
    divergence = task.pauses(order)
    assert (divergence.cause, effects.count(effect)) == (Cause.RESEMBLES, 1)
    task.resolve(action, divergence)
    task.completes(order)
    assert effects.count(effect) == count
