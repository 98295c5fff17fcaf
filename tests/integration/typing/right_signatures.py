"""Decorated functions that keep their signatures, for type checkers. This file is never run."""

from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any, assert_type

from tq import App, Workflow, resource, step
from tq.app.step import Step

app = App()


def timed[**P, R](function: Callable[P, Coroutine[Any, Any, R]]) -> Callable[P, Coroutine[Any, Any, R]]:
    return function


@app.task(queue="webhooks")
async def deliver(endpoint: int, payload: dict[str, Any]) -> None: ...


@app.durable_task
@timed
async def describe(endpoint: int) -> dict[str, Any]:
    return {}


@app.task
async def forward(payload: Any) -> Workflow[dict[str, Any]]:
    return describe.task(1)


@app.task
def load(endpoint: int) -> Any: ...


@app.task
def refund(order: str, cents: int, ledger: list[str] = resource()) -> None: ...


class Shop:
    @step(undo=refund)
    def charge(self, order: str, cents: int = 1) -> str:
        return order

    @step
    async def ship(self, order: dict[str, Any]) -> int:
        return 1

    @staticmethod
    @step
    def price(order: str) -> int:
        return 1

    @staticmethod
    @step
    async def stock() -> int:
        return 1


@dataclass
class Checkout:
    pay: Step[[str], int]


async def use(shop: Shop, checkout: Checkout) -> object:
    assert_type(await deliver.task(1, {}), None)
    assert_type(await describe(1), dict[str, Any])
    assert_type(await forward.task(1), dict[str, Any])
    assert_type(shop.charge("a"), str)
    assert_type(await shop.ship({}), int)
    assert checkout.pay("1") < await shop.stock()
    loaded: int = load(1)
    loaded += shop.price("a") + Shop.price("a") + len(Shop.charge(shop, "a"))
    return loaded
