"""Tests for retries, delays, cancellation and deduplication, in virtual time."""

from datetime import date

import pytest
from fakes import FakeMailer
from shop.models import Order
from shop.services import Bank
from shop.tasks import charge, remind, send_receipt

from tq import TaskCancelled, TaskFailed
from tq.contrib.outbox import Relay
from tq.testing import MemoryBroker

HOUR = 3600


def test_retry_succeeds_after_an_outage(tq_memory_broker: MemoryBroker, order: Order, bank: Bank) -> None:
    bank.is_down = True
    handle = charge.submit(order)
    tq_memory_broker.run_until_idle()
    assert handle.status().state == "scheduled"  # The retry is due in about 10 seconds.
    assert handle.explain().why

    bank.is_down = False
    tq_memory_broker.advance(15)
    assert handle.result() == "R1"
    assert handle.status().attempt == 2


def test_task_is_dead_after_its_last_attempt(tq_memory_broker: MemoryBroker, order: Order, bank: Bank) -> None:
    bank.is_down = True
    handle = charge.submit(order)
    began = tq_memory_broker.now
    with pytest.raises(TaskFailed, match="BankUnavailable"):
        handle.result()  # This waits for all four attempts.
    assert (tq_memory_broker.now - began).total_seconds() == pytest.approx(10 + 20 + 40, rel=0.25)
    assert handle.status().state == "dead"


def test_reminder_is_sent_when_due(
    tq_memory_broker: MemoryBroker, order: Order, relay: Relay, mailer: FakeMailer
) -> None:
    order.delivery_day = tq_memory_broker.now.date()  # The virtual clock starts at midnight.
    charge.submit(order).result()
    relay.send()
    tq_memory_broker.advance(6 * HOUR - 60)
    assert len(mailer.sent) == 1  # This is the receipt.
    tq_memory_broker.advance(60)
    assert mailer.sent[1:] == [("a@example.org", "Your order arrives on 01 January.")]


def test_cancelled_reminder_is_not_sent(tq_memory_broker: MemoryBroker, mailer: FakeMailer) -> None:
    handle = remind.options(delay=HOUR).submit("a@example.org", date(2026, 12, 24))
    assert handle.cancel() == "cancelled"
    tq_memory_broker.advance(2 * HOUR)
    assert mailer.sent == []
    with pytest.raises(TaskCancelled):
        handle.result()


def test_duplicate_receipt_is_not_sent(tq_memory_broker: MemoryBroker, mailer: FakeMailer) -> None:
    first = send_receipt.options(unique="receipt:1").submit("a@example.org", "R1")
    second = send_receipt.options(unique="receipt:1").submit("a@example.org", "R1")
    assert (second.outcome, second.id) == ("duplicate", first.id)
    tq_memory_broker.run_until_done()
    assert len(mailer.sent) == 1
