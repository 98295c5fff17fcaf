"""A durable task whose calls have arguments that match their type hints only after a conversion."""

import enum
from decimal import Decimal
from fractions import Fraction

import numpy as np
from ledger import record

from tq import App, InvalidRequest, JsonCodec, step

Status = enum.StrEnum("Status", "PAID")


class WithFallback:
    """A codec that uses another format for the values that JSON rejects."""

    def encode(self, value, hint):
        try:
            return JsonCodec().encode(value, hint)
        except InvalidRequest:
            return "text/plain", repr(value).encode()

    def decode(self, data, content_type, hint):
        return {"count": data} if content_type == "text/plain" else JsonCodec().decode(data, content_type, hint)


app = App()
approved = app.promise("approved", bool)


@step
def charge(total: Decimal = 0, status: Status = "paid", token: bytes = b"", shares: list[Fraction] = ()) -> None:
    record("sell", "call")


@app.task(name="report", codec=WithFallback())
def report(count) -> None:
    record("sell", "call")


@app.durable_task(name="sell")
def sell() -> None:
    charge(0)
    charge(Decimal(0))
    charge(5, Status.PAID)
    charge(status="paid")
    charge(status=Status.PAID)
    charge(Decimal(1), "paid", b"token")  # Bytes are hashed in another form if any argument is inexact.
    charge(shares=[1])
    charge(shares=[Fraction(1)])
    report.task(np.int64(1)).result()
    approved.task(key="k").result()
