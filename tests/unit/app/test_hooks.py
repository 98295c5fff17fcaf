"""Tests of completion hooks, from the decorator through the worker to the real broker code."""

from __future__ import annotations

from dataclasses import dataclass

from tq import App, Finished, Retry
from tq.testing import inline


@dataclass
class Receipt:
    cents: int


class Shop:
    """An app with one watched task, which records the calls of its hook."""

    def __init__(self, **hook_options):
        self.app, self.calls, self.broken = App(), [], {"bad"}

        @self.app.task(name="checkout", queue="orders", retry=Retry(max_attempts=1))
        def checkout(order: str, cents: int = 5) -> Receipt:
            if order in self.broken:
                raise ValueError("declined")
            return Receipt(cents)

        @self.app.on_finished(checkout, queue="hooks", name="record", **hook_options)
        def record(task: Finished[Receipt], order: str, cents: int = -1) -> None:
            self.calls.append((task, order, cents))

        self.checkout = checkout

    @property
    def states(self):
        return [(order, task.state) for task, order, _cents in self.calls]


def test_inline_runs_the_hook_before_submit_returns():
    shop = Shop()
    with inline(shop.app):
        handle = shop.checkout.submit("o-1", 7)
        assert shop.calls == [(Finished(handle.id, "completed", result=Receipt(7)), "o-1", 7)]
