"""Subscription loops that run on every release with editions, and use the newer features where they exist.

``RELEASE`` selects the version of this application: ``first``, ``typo``, ``fatal``, ``fixed`` or ``options``. Each
period ends with a signal, and each charge is appended to ``LEDGER``.
"""

import os
from pathlib import Path

from pydantic import BaseModel

import tq

LEDGER = "billing.ledger"
RELEASE = os.environ.get("RELEASE", "first")
IS_NEW = hasattr(tq, "now")

app = tq.App(edition=2027)
renew = app.signal("renew", bool)


class Quote(BaseModel):
    period: int
    cents: int = 1000


@tq.step(name="quote")
def make_quote(period: int) -> Quote:
    return Quote(period=period)


@tq.step(name="bill")
def bill(customer: str, quote: Quote) -> None:
    if RELEASE == "typo":
        raise NameError("amuont")
    if RELEASE == "fatal":
        raise tq.Fatal("a bad deploy")
    with Path(LEDGER).open("a") as ledger:
        print(customer, quote.period, quote.cents, "new" if IS_NEW else "old", file=ledger)


@app.durable_task(name="subscription", unique=lambda customer: customer, **({"pause_on": NameError} if IS_NEW else {}))
def subscription(customer: str, period: int = 1) -> int:
    quote = make_quote(period)
    if not renew.receive():
        return period
    bill(customer, quote)
    task = subscription.options(priority=220, retry=tq.Retry(max_attempts=99)) if RELEASE == "options" else subscription
    return task.continue_as_new(customer, period + 1)
