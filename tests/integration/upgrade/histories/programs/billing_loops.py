"""Subscription loops that use the newer features where they exist. Releases from 0.9.0 on can run them.

``RELEASE`` selects the version of this application: ``first``, ``typo``, ``fatal`` or ``options``. Each period
ends with a signal.
"""

import inspect
import os

from ledger import record
from pydantic import BaseModel

import tq

RELEASE = os.environ.get("RELEASE", "first")
OPTIONS = {"pause_on": NameError} if hasattr(tq, "now") else {}

# An edition selects the safe defaults in the releases up to 0.14.0.
EDITION = {"edition": 2027} if "edition" in inspect.signature(tq.App).parameters else {}
app = tq.App(**EDITION)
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
    record(customer, f"{quote.period}:{quote.cents}")


@app.durable_task(name="subscription", unique=lambda customer: customer, **OPTIONS)
def subscription(customer: str, period: int = 1) -> int:
    quote = make_quote(period)
    if not renew.receive():
        return period
    bill(customer, quote)
    task = subscription.options(priority=220, retry=tq.Retry(max_attempts=99)) if RELEASE == "options" else subscription
    return task.continue_as_new(customer, period + 1)
