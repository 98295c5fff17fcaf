"""Unit tests. With ``inline``, ``submit`` returns when the task has finished."""

import asyncio
from datetime import date

import pytest
from fakes import FakeMailer
from shop.models import Order
from shop.services import Bank
from shop.tasks import charge, remind

from tq import InvalidRequest, TaskFailed
from tq.contrib.outbox import Relay
from tq.testing import Inline


def test_order_is_charged_and_a_receipt_sent(
    tq_inline: Inline, order: Order, relay: Relay, bank: Bank, mailer: FakeMailer
) -> None:
    assert charge.submit(order).result() == "R1"
    assert bank.statement == [("4242", 1999)]
    assert relay.send() == 1
    assert mailer.sent == [("a@example.org", "Thank you. Your receipt: R1")]


def test_declined_card_is_not_retried(tq_inline: Inline, order: Order, relay: Relay) -> None:
    order.card = "stolen"
    handle = charge.submit(order)
    with pytest.raises(TaskFailed, match="CardDeclined"):
        handle.result()
    assert handle.status().attempt == 1
    assert relay.send() == 0


def test_date_argument_keeps_its_type(tq_inline: Inline, mailer: FakeMailer) -> None:
    remind.submit("a@example.org", date(2026, 12, 24))
    assert mailer.sent == [("a@example.org", "Your order arrives on 24 December.")]


def test_unserializable_argument_is_rejected(tq_inline: Inline) -> None:
    with pytest.raises(InvalidRequest, match="to"):
        remind.submit(object(), date(2026, 12, 24))  # type: ignore[arg-type]


def test_direct_call_needs_no_broker(mailer: FakeMailer) -> None:
    asyncio.run(remind("a@example.org", date(2026, 1, 1), mailer))
    assert mailer.sent == [("a@example.org", "Your order arrives on 01 January.")]
