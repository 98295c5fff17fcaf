"""Tests for the durable tasks. They use virtual time, so long waits finish immediately."""

from collections.abc import Iterator
from typing import Any

import pytest
from durable_tasks import agent, fakes, nightly, order
from durable_tasks.order import DAY, Delivery, delivered, sell

from tq import TaskFailed
from tq.testing import crash_at_each_step, memory_broker

ANA = Delivery("ana")


@pytest.fixture(autouse=True)
def reset_services() -> Iterator[None]:
    yield
    for service in (fakes.BANK, fakes.SHOP, fakes.WAREHOUSE, fakes.MODEL):
        fresh: Any = type(service)
        fresh.__init__(service)


def test_order_resumes_without_a_second_charge() -> None:
    with memory_broker() as broker:
        broker.run(order.app)
        fakes.SHOP.is_down = True
        handle = sell.submit("order-17", 4200)
        broker.run_until_idle()
        assert handle.status().state == "scheduled"  # Shipping failed, and a retry is scheduled.
        fakes.SHOP.is_down = False
        broker.advance(DAY)
        assert handle.status().state == "waiting"  # The task is suspended and uses no worker slot.
        delivered.complete("order-17", ANA)
        broker.advance(3 * DAY)
        assert handle.result() == "ana"
    assert list(fakes.BANK.charged.values()) == [4200]
    assert fakes.SHOP.sent == fakes.SHOP.asked == ["order-17"]


def test_undelivered_order_is_refunded() -> None:
    with memory_broker() as broker:
        broker.run(order.app)
        handle = sell.submit("order-18", 500)
        broker.advance(15 * DAY)
        with pytest.raises(TaskFailed, match="not delivered"):
            handle.result()
    assert fakes.BANK.refunded == fakes.BANK.charged
    assert fakes.BANK.voided == set(fakes.BANK.charged)  # A late repeat of the charge would be rejected.


@pytest.mark.parametrize(("answer", "used"), [(True, ["book", "search"]), (False, ["search"])])
def test_risky_tool_needs_approval(answer: bool, used: list[str]) -> None:
    with memory_broker(answers={agent.allowed: answer}) as broker:
        broker.run(agent.app)
        assert agent.agent.submit("To Lisbon?").result().startswith("search: flights; ")
    assert sorted(fakes.MODEL.calls) == used
    assert fakes.MODEL.requests == 2


def test_complete_import_is_published() -> None:
    with memory_broker() as broker:
        broker.run(nightly.app)
        assert nightly.nightly.submit().result() == 60
    assert fakes.WAREHOUSE.published.startswith("sales_19700101_")


def test_tasks_survive_a_crash_at_any_step() -> None:
    crash_at_each_step(sell, "order-17", 4200, answers={delivered: ANA})
    crash_at_each_step(agent.agent, "To Lisbon?", answers={agent.allowed: True})
    crash_at_each_step(nightly.nightly)
