"""The shop's tasks. Run them with ``tq worker shop.tasks --queues payments,mail``."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from datetime import date

from shop import bank
from tq import App, Retry, current

app = App(runtime="asyncio")
MAIL: list[tuple[str, str]] = []
"""The sent messages, as (recipient, text) pairs."""


@dataclass
class Order:
    id: int
    card: str
    cents: int
    email: str
    wished_for: date | None = None


@app.task(queue="payments", retry=Retry(max_attempts=4, backoff_base=10, factor=2), give_up_on=bank.CardRefused)
def charge(order: Order) -> str:
    """Charge the order and send a receipt. The task ID is the idempotency key, so a retry does not charge again."""
    receipt = bank.BANK.charge(order.card, order.cents, key=current().id)
    send_receipt.options(unique=f"receipt:{order.id}").submit(order.email, receipt)
    return receipt


@app.task(queue="payments")
def charge_naively(order: Order) -> str:
    """Charge without an idempotency key. If the worker crashes after charging, the card is charged again."""
    return bank.BANK.charge(order.card, order.cents)


@app.task(queue="mail", timeout=30)
async def send_receipt(to: str, receipt: str) -> None:
    await asyncio.sleep(0.5)  # Simulate a slow mail server.
    MAIL.append((to, f"Thank you. Your receipt: {receipt}"))


@app.task(queue="mail")
def remind(to: str, day: date) -> str:
    MAIL.append((to, f"Your order comes on {day:%d %B}."))
    return to
