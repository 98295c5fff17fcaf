"""The Pydantic model that every task receives."""

import itertools

from pydantic import BaseModel

from tests.tools.peers import mark

LINES = 10

_ids = itertools.count()
_finished_ids: set[int] = set()


class Line(BaseModel):
    sku: str
    quantity: int
    note: str


class Order(BaseModel):
    id: int
    lines: list[Line]


def new_order() -> Order:
    lines = [Line(sku=f"sku-{number}", quantity=number, note="x" * 50) for number in range(LINES)]
    return Order(id=next(_ids), lines=lines)


def run_task(order: Order) -> None:
    """Report an order's first run. A system may repeat a task, and that run would be mistaken for the next task's."""
    assert order.lines[-1].quantity == LINES - 1
    if order.id not in _finished_ids:
        _finished_ids.add(order.id)
        mark.ran()
